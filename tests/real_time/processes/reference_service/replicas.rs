//! Starts and stops the replicas, and collects their output.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use memberlist_tests::balancer::Balancer;
use memberlist_tests::directory::Directory;
use memberlist_tests::http::{Connection, try_http};
use memberlist_tests::process::{Process, read_lines};
use memberlist_tests::programs;
use nix::sys::signal::Signal;

pub const KEY: &str = "8f1c5be2a97d4e0b6c3f2a1d9e8b7c60";

/// The number of IP addresses, which are reused as they are for pods. Each identity has its own name and
/// disk.
const HOSTS: usize = 6;

/// Both ports are below the range of ephemeral ports, so they stay free while a replica restarts.
const GOSSIP_PORT: u16 = 17946;
const HTTP_PORT: u16 = 18080;

const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

type Lines = Arc<Mutex<Vec<String>>>;

/// The service that the replicas run. All have the same route for readiness.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Program {
    Reference,
    Axum,
    CartsOnThreads,
    Releases { framework: &'static str, release: &'static str },
}

impl Program {
    fn command(self) -> Command {
        match self {
            Self::Reference => Command::new(programs::example("web_service")),
            Self::Axum => Command::new(programs::example("axum")),
            Self::CartsOnThreads => programs::helper("carts").command(),
            Self::Releases { .. } => programs::helper("releases").command(),
        }
    }
}

pub struct Deployment {
    pub program: Program,
    pub has_seeds: bool,
    /// The value of `MEMBERLIST_KEY`.
    pub keys: String,
    pub balancer: Balancer,
    /// The name of a replica whose log is not being read.
    pub unread_log: Arc<Mutex<Option<String>>>,
    hosts: Vec<String>,
    disks: Directory,
    stdout: Lines,
    log: Lines,
}

impl Deployment {
    /// Tests that run concurrently need different numbers, from 1 to 30.
    pub fn new(number: usize) -> Self {
        let [.., high, low] = std::process::id().to_be_bytes();
        let hosts: Vec<_> =
            (0..HOSTS).map(|host| format!("127.{}.{low}.{}", high | 1, number * 8 + host)).collect();
        let balancer = Balancer::start(hosts.iter().map(|host| format!("{host}:{HTTP_PORT}")));
        Self {
            program: Program::Reference,
            has_seeds: true,
            keys: KEY.to_owned(),
            balancer,
            unread_log: Arc::default(),
            hosts,
            disks: Directory::new(),
            stdout: Lines::default(),
            log: Lines::default(),
        }
    }

    /// Starts replicas concurrently, and waits until the balancer uses them.
    pub fn start(&self, identities: &[usize]) -> Vec<Replica> {
        let http_addr = |identity| format!("{}:{HTTP_PORT}", self.hosts[identity % HOSTS]);
        let is_ready = |identity: &usize| self.balancer.is_ready(&http_addr(*identity));
        wait_until("the removal of earlier replicas", || !identities.iter().any(is_ready));
        let start = |&identity| Replica {
            process: self.spawn(identity),
            program: self.program,
            identity,
            http_addr: http_addr(identity),
        };
        let replicas = identities.iter().map(start).collect();
        wait_until("readiness", || identities.iter().all(is_ready));
        replicas
    }

    fn spawn(&self, identity: usize) -> Process {
        let name = format!("web-{identity}");
        let host = &self.hosts[identity % HOSTS];
        let seeds: Vec<_> = self.hosts.iter().map(|host| format!("{host}:{GOSSIP_PORT}")).collect();
        let mut command = self.program.command();
        command
            .env_clear()
            .env("MEMBERLIST_NAME", &name)
            .env("MEMBERLIST_BIND", format!("{host}:{GOSSIP_PORT}"))
            .env("MEMBERLIST_JOIN", if self.has_seeds { seeds.join(",") } else { String::new() })
            .env("MEMBERLIST_KEY", &self.keys)
            .env("HTTP_ADDR", format!("{host}:{HTTP_PORT}"))
            .env("DATA_DIR", self.data_dir(identity))
            .env("MEMBERLIST_SOCKET", self.socket(identity))
            .env("JOB_PERIOD_SECS", "1")
            // Short enough that the job catches up after a delay, instead of skipping occurrences.
            .env("JOB_WORK_SECS", "0.3")
            .env("NO_COLOR", "1")
            .stderr(Stdio::piped());
        if let Program::Releases { framework, release } = self.program {
            command.args([framework, release]);
        }

        let stdout = self.stdout.clone();
        let log = self.log.clone();
        let unread_log = self.unread_log.clone();
        let mut process = Process::reading(&mut command, move |line| append(&stdout, line));
        read_lines(process.stderr.take().unwrap(), move |line| {
            while unread_log.lock().unwrap().as_ref() == Some(&name) {
                thread::sleep(POLL_INTERVAL);
            }
            // The test harness shows this output if the test fails.
            eprintln!("{name}: {line}");
            append(&log, format!("{name}: {line}"))
        });
        process
    }

    pub fn data_dir(&self, identity: usize) -> PathBuf {
        self.disks.file(&format!("web-{identity}"))
    }

    fn socket(&self, identity: usize) -> PathBuf {
        self.disks.file(&format!("web-{identity}.sock"))
    }

    /// Returns the CLI with the environment of a replica.
    pub fn cli(&self, replica: &Replica) -> Command {
        let mut cli = Command::new(programs::binary("memberlist"));
        cli.env_clear().env("MEMBERLIST_SOCKET", self.socket(replica.identity));
        cli
    }

    /// Runs the CLI against a replica, and returns its output. Spaces separate the arguments.
    pub fn command(&self, replica: &Replica, arguments: &str) -> String {
        let output = self.cli(replica).args(arguments.split(' ')).output().unwrap();
        assert!(output.status.success(), "{arguments}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Opens the stream of membership events that the live page reads.
    pub fn open_event_stream(&self, replica: &Replica) -> Connection<UnixStream> {
        let mut connection = Connection::over(UnixStream::connect(self.socket(replica.identity)).unwrap());
        let response = connection.begin("GET", "/v1/events", "", 0, "").unwrap();
        assert_eq!(response.header("content-type"), Some("text/event-stream"), "{response:?}");
        connection
    }

    /// Returns the scheduled times of the runs that have finished, in ascending order.
    pub fn finished_jobs(&self) -> Vec<u64> {
        let time = |line: &String| Some(line.strip_prefix("job finished ")?.parse().unwrap());
        let mut times: Vec<_> = self.stdout.lock().unwrap().iter().filter_map(time).collect();
        times.sort_unstable();
        times
    }

    pub fn log_lines_with(&self, words: &str) -> Vec<String> {
        self.log.lock().unwrap().iter().filter(|line| line.contains(words)).cloned().collect()
    }
}

fn append(lines: &Lines, line: String) -> bool {
    lines.lock().unwrap().push(line);
    true
}

/// A process, which is killed on drop.
pub struct Replica {
    process: Process,
    program: Program,
    identity: usize,
    pub http_addr: String,
}

impl Replica {
    pub fn identity(&self) -> usize {
        self.identity
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    fn keeps_connections_alive(&self) -> bool {
        let response = Connection::open(&self.http_addr).unwrap().request("GET", "/me", "", "").unwrap();
        assert_eq!(response.status, 401);
        response.header("connection") != Some("close")
    }

    /// Returns the number of carts that this replica owns.
    pub fn carts(&self) -> usize {
        self.cart_metric("memberlist_keyed_keys")
    }

    pub fn cart_metric(&self, name: &str) -> usize {
        let metrics =
            try_http(&self.http_addr, "GET", "/metrics", "", "").expect("the server has stopped").body;
        let prefix = format!("{name}{{name=\"cart\"}} ");
        metrics.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap().parse().unwrap()
    }

    /// Begins a request whose body never arrives.
    pub fn begin_endless_request(&self) -> Connection {
        let mut connection = Connection::open(&self.http_addr).unwrap();
        let response = connection.begin("PUT", "/flags/late", "expect: 100-continue\r\n", 10, "").unwrap();
        assert_eq!(response.status, 100);
        connection
    }

    pub fn begin_shutdown(&mut self) {
        self.process.signal(Signal::SIGTERM);
    }

    /// Sends SIGTERM, and checks that the replica reports "not ready", keeps serving, and exits successfully.
    pub fn terminate(self) {
        let get = |path| try_http(&self.http_addr, "GET", path, "", "").map(|response| response.status).ok();
        let has_sessions = matches!(self.program, Program::Reference | Program::Axum);
        assert!(!has_sessions || self.keeps_connections_alive());

        let signalled = Instant::now();
        self.process.signal(Signal::SIGTERM);
        wait_until("the probe to fail", || get("/readyz") != Some(200));
        assert_eq!(get("/readyz"), Some(503));
        assert!(!has_sessions || !self.keeps_connections_alive());

        wait_until("the server to stop", || {
            let Some(status) = get("/readyz") else { return true };
            assert_eq!(status, 503);
            false
        });
        assert!(
            signalled.elapsed() >= Duration::from_secs(1),
            "it served for only {:?}",
            signalled.elapsed()
        );
        self.wait_for_exit(signalled);
    }

    /// Sends SIGINT, and checks that the replica exits successfully.
    pub fn press_ctrl_c(self) {
        let signalled = Instant::now();
        self.process.signal(Signal::SIGINT);
        self.wait_for_exit(signalled);
    }

    pub fn wait_for_exit(mut self, signalled: Instant) {
        wait_until("the exit", || self.process.try_wait().unwrap().is_some());
        assert!(self.process.wait().unwrap().success());
        eprintln!("web-{} exited {:?} after the signal", self.identity, signalled.elapsed());
    }
}

pub fn wait_until(what: &str, mut is_done: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !is_done() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(POLL_INTERVAL);
    }
}
