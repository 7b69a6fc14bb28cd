//! PostgreSQL servers and PgBouncer instances on loopback, in the directory that `tests/support/scripts/postgres` provides.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use actix_memberlist_services::{LeaseStore, PostgresLeaseStore};
use memberlist_tests::process::Process;
use nix::sys::signal::Signal;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

/// Timeout for an expected event.
pub const TIMEOUT: Duration = Duration::from_secs(60);

fn scratch() -> PathBuf {
    let scratch = std::env::var_os("POSTGRES_SCRATCH");
    scratch
        .expect("POSTGRES_SCRATCH is missing: put tests/support/scripts/postgres before the command")
        .into()
}

/// Returns the path of one of PostgreSQL's programs.
pub fn program(name: &str) -> PathBuf {
    scratch().join("bin").join(name)
}

pub fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {stdout}{stderr}");
}

pub async fn wait_until(event: &str, mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, wait).await.unwrap_or_else(|_| panic!("timed out waiting until {event}"));
}

pub async fn read_error(lease_store: &PostgresLeaseStore) -> String {
    lease_store.read("a").await.unwrap_err().to_string()
}

/// A server with the superusers `postgres` and `app`. By default it admits everyone without a password.
pub struct Server {
    pub port: u16,
    directory: PathBuf,
    process: Option<Process>,
}

impl Server {
    /// Creates the files of a server. `name` must be unique among the tests.
    pub fn create(name: &str, settings: &str) -> Self {
        let server = Self { port: 0, directory: scratch().join(name), process: None };
        run(Command::new("cp").arg("-Rp").args([&scratch().join("template"), &server.directory]));
        let defaults = format!(
            "listen_addresses = '127.0.0.1'\nunix_socket_directories = '{}'\n\
             fsync = off\nshared_buffers = 8MB\nautovacuum = off",
            server.directory.display()
        );
        server.write("postgresql.conf", &format!("{defaults}\n{settings}\n"));
        server.allow("host all all 127.0.0.1/32 trust\nhost replication all 127.0.0.1/32 trust");
        server
    }

    pub async fn start(name: &str, settings: &str) -> Self {
        let mut server = Self::create(name, settings);
        server.launch().await;
        server
    }

    /// Sets the rules of `pg_hba.conf` for the next launch.
    pub fn allow(&self, rules: &str) {
        self.write("pg_hba.conf", &format!("local all all trust\n{rules}\n"));
    }

    /// Starts the server. A server that has run before keeps its port.
    pub async fn launch(&mut self) {
        let is_new = self.port == 0;
        let command = |port: u16| {
            let mut command = Command::new(program("postgres"));
            command.arg("-D").arg(&self.directory).args(["-p", &port.to_string()]);
            command
        };
        let (process, port) = self.listen("log", self.port, command, "ready to accept").await;
        (self.process, self.port) = (Some(process), port);
        if is_new && !self.path("standby.signal").exists() {
            self.sql("SET synchronous_commit = local; CREATE USER app SUPERUSER").await;
        }
    }

    /// Starts a program on `port`, or on a free port if that is 0, and waits until it logs `ready`.
    async fn listen(
        &self,
        log: &str,
        port: u16,
        command: impl Fn(u16) -> Command,
        ready: &str,
    ) -> (Process, u16) {
        let log = self.path(log);
        let owner = fs::metadata(&self.directory).unwrap();
        // Neither program can choose a port. These ports are below the system's ephemeral range.
        let candidates = (0..10).map(|_| 10_000 + (RandomState::new().hash_one(()) % 10_000) as u16);
        let free = candidates.filter(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
        for port in if port == 0 { free.collect() } else { vec![port] } {
            let mut command = command(port);
            // Both programs refuse to run as root.
            command.uid(owner.uid()).gid(owner.gid()).current_dir(&self.directory);
            command.stdout(Stdio::null()).stderr(fs::File::create(&log).unwrap());
            let mut process = Process::spawn(&mut command);
            let is_ready = || fs::read_to_string(&log).unwrap().contains(ready);
            wait_until("the server is ready", async || is_ready() || process.try_wait().unwrap().is_some())
                .await;
            if is_ready() {
                return (process, port);
            }
        }
        panic!("the server does not start: {}", fs::read_to_string(&log).unwrap_or_default());
    }

    /// Stops the server without a checkpoint, so that everything in its memory is lost.
    pub fn crash(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.signal(Signal::SIGQUIT);
            process.wait().unwrap();
        }
    }

    /// Starts PgBouncer in transaction mode for these users. Returns the process and its port.
    pub async fn pgbouncer(&self, users: &[&str], pool_size: usize) -> (Process, u16) {
        self.write("users.txt", &users.iter().map(|user| format!("\"{user}\" \"\"\n")).collect::<String>());
        let command = |port: u16| {
            let settings = format!(
                "[databases]\npostgres = host=127.0.0.1 port={}\n\
                 [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
                 auth_type = trust\nauth_file = users.txt\n\
                 pool_mode = transaction\ndefault_pool_size = {pool_size}\n",
                self.port
            );
            let mut command = Command::new("pgbouncer");
            command.arg(self.write("pgbouncer.ini", &settings));
            command
        };
        self.listen("pgbouncer.log", 0, command, "process up").await
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    pub fn path(&self, file: &str) -> PathBuf {
        self.directory.join(file)
    }

    /// Writes a file that the server accepts even as a private key.
    pub fn write(&self, file: &str, contents: &str) -> PathBuf {
        let path = self.path(file);
        let owner = fs::metadata(&self.directory).unwrap();
        fs::write(&path, contents).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        chown(&path, Some(owner.uid()), Some(owner.gid())).unwrap();
        path
    }

    /// Returns how often the server has logged `text` since its launch.
    pub fn logged(&self, text: &str) -> usize {
        fs::read_to_string(self.path("log")).unwrap().matches(text).count()
    }

    pub fn lease_store(&self) -> PostgresLeaseStore {
        lease_store("app", self.port)
    }

    /// Opens a session of the user `postgres`.
    pub async fn session(&self) -> Session {
        Session::open(Config::new().host_path(&self.directory).port(self.port).user("postgres")).await
    }

    pub async fn sql(&self, statements: &str) -> String {
        self.session().await.sql(statements).await
    }

    /// Ends the sessions of the user `app`, and waits until they are gone.
    pub async fn disconnect_app(&self) {
        self.sql("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = 'app'").await;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.crash();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

pub fn lease_store(user: &str, port: u16) -> PostgresLeaseStore {
    PostgresLeaseStore::new(&format!("postgres://{user}@127.0.0.1:{port}/postgres")).unwrap()
}

pub struct Session {
    client: Client,
    _traffic: JoinSet<Result<(), tokio_postgres::Error>>,
}

impl Session {
    pub async fn open(config: &Config) -> Self {
        let (client, connection) = config.connect(NoTls).await.unwrap();
        let mut traffic = JoinSet::new();
        traffic.spawn(connection);
        Self { client, _traffic: traffic }
    }

    /// Runs statements, and returns the first column of their rows, separated by commas.
    pub async fn sql(&self, statements: &str) -> String {
        let messages = self.client.simple_query(statements).await;
        let messages = messages.unwrap_or_else(|error| panic!("{statements}: {error:?}"));
        let values = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row.get(0).unwrap_or("NULL")),
            _ => None,
        });
        values.collect::<Vec<_>>().join(",")
    }
}
