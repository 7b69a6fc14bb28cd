//! Tests of the PostgreSQL lease store against a real server, and runs of the `accounts` chaos test.
//!
//! ```text
//! tests/support/scripts/postgres cargo test --profile optimized --workspace --test slow accounts:: -- --include-ignored
//! ```

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use actix_memberlist_services::{LeaseStore, PostgresLeaseStore};
use futures_util::future::join_all;
use memberlist_tests::process::Process;
use memberlist_tests::programs;
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::time::timeout;

/// Timeout for an expected event.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A per-test schema on the server that `tests/support/scripts/postgres` starts, owned by a user of the same name.
struct Schema {
    name: &'static str,
    server: String,
}

impl Schema {
    const PASSWORD: &str = "swordfish";

    fn new(name: &'static str) -> Self {
        let password = Self::PASSWORD;
        sql(&format!("CREATE USER {name} PASSWORD '{password}'; CREATE SCHEMA AUTHORIZATION {name}"));
        // Otherwise the user would find the table that `accounts` creates in the `public` schema.
        sql(&format!("ALTER USER {name} SET search_path = {name}"));
        let url = database_url();
        let server =
            url.split(['@', '/']).nth(3).expect("the URL of tests/support/scripts/postgres").to_owned();
        Self { name, server }
    }

    fn url(&self) -> String {
        format!("postgres://{}:{}@{}/postgres", self.name, Self::PASSWORD, self.server)
    }

    fn register(&self) -> PostgresLeaseStore {
        PostgresLeaseStore::new(&self.url()).unwrap()
    }
}

fn database_url() -> String {
    std::env::var("DATABASE_URL")
        .expect("DATABASE_URL is missing: put tests/support/scripts/postgres before the command")
}

/// Runs SQL statements as the server's owner and returns their output.
fn sql(statements: &str) -> String {
    let output = Command::new("psql").args([&database_url(), "-XAtc", statements]).output().expect("psql");
    assert!(output.status.success(), "{statements}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().into()
}

async fn read_error(register: &PostgresLeaseStore) -> String {
    register.read("a").await.unwrap_err().to_string()
}

#[actix_rt::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn register_swaps_only_at_the_current_version() {
    let register = Schema::new("numbers").register();
    assert_eq!(register.read("a").await.unwrap(), (0, vec![]));
    assert!(!register.compare_and_swap("a", 1, vec![9]).await.unwrap());
    assert!(register.compare_and_swap("a", 0, vec![0, 255]).await.unwrap());
    for wrong in [0, 2, i64::MAX as u64, u64::MAX] {
        assert!(!register.compare_and_swap("a", wrong, vec![9]).await.unwrap());
    }
    assert_eq!(register.read("a").await.unwrap(), (1, vec![0, 255]));
    assert!(register.compare_and_swap("a", 1, vec![]).await.unwrap());
    assert_eq!(register.read("a").await.unwrap(), (2, vec![]));
    assert_eq!(register.read("b'; --").await.unwrap(), (0, vec![]));
}

#[actix_rt::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn register_continues_with_the_table_and_rows_of_release_0_1_2() {
    let schema = Schema::new("released");
    sql("SET ROLE released; \
         CREATE TABLE released.memberlist_register \
             (name text PRIMARY KEY, number bigint NOT NULL, value bytea NOT NULL); \
         INSERT INTO released.memberlist_register VALUES ('keyed/account', 7, '\\x00ff')");
    let register = schema.register();
    assert_eq!(register.read("keyed/account").await.unwrap(), (7, vec![0, 255]));
    assert!(register.compare_and_swap("keyed/account", 7, vec![1]).await.unwrap());
    // Released nodes read the same row during a rolling upgrade.
    assert_eq!(sql("SELECT name, number, value FROM released.memberlist_register"), "keyed/account|8|\\x01");
}

#[actix_rt::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn register_has_one_winner_even_during_concurrent_table_creation() {
    let schema = Schema::new("many");
    let registers: Vec<_> = (0..8).map(|_| schema.register()).collect();
    for _ in 0..10 {
        for number in 0..3 {
            let writes = registers.iter().zip(0..).map(|(to, n)| to.compare_and_swap("a", number, vec![n]));
            let written = join_all(writes).await.into_iter().map(Result::unwrap);
            let winners: Vec<u8> = written.zip(0..).filter_map(|(won, n)| won.then_some(n)).collect();
            assert_eq!(winners.len(), 1);
            assert_eq!(registers[0].read("a").await.unwrap(), (number + 1, winners));
        }
        sql("DROP TABLE many.memberlist_register");
    }
}

#[actix_rt::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn register_needs_no_create_privilege_if_the_table_exists() {
    let register = Schema::new("modest").register();
    sql("ALTER SCHEMA modest OWNER TO postgres; GRANT USAGE ON SCHEMA modest TO modest");
    assert_eq!(read_error(&register).await, "PostgreSQL: permission denied for schema modest");
    sql("CREATE TABLE modest.memberlist_register (name text PRIMARY KEY, number bigint, value bytea);
         GRANT SELECT, INSERT, UPDATE ON modest.memberlist_register TO modest");
    assert!(register.compare_and_swap("a", 0, vec![1]).await.unwrap());
    assert!(register.compare_and_swap("a", 1, vec![2]).await.unwrap());
    assert_eq!(register.read("a").await.unwrap(), (2, vec![2]));
}

#[actix_rt::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn register_keeps_its_connection_and_replaces_one_that_was_killed() {
    let register = Schema::new("killed").register();
    let backends = |what| sql(&format!("SELECT {what} FROM pg_stat_activity WHERE usename = 'killed'"));
    assert!(register.compare_and_swap("a", 0, vec![1]).await.unwrap());
    let first = backends("pid");
    register.clone().read("a").await.unwrap();
    assert_eq!(backends("pid"), first);

    assert_eq!(backends("pg_terminate_backend(pid, 60000)"), "t");
    // Give the runtime time to notice that the socket was closed.
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert_eq!(register.read("a").await.unwrap(), (1, vec![1]));
}

/// A TCP proxy that can discard the server's responses on existing connections.
struct Proxy {
    addr: String,
    accepted: Arc<AtomicUsize>,
    /// Responses are discarded on connections with a number below this value.
    silent: Arc<AtomicUsize>,
    /// The numbers of the connections that the client has closed.
    closed: mpsc::Receiver<usize>,
}

impl Proxy {
    fn start(server: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (close, closed) = mpsc::channel();
        let addr = listener.local_addr().unwrap().to_string();
        let proxy = Self { addr, accepted: Arc::default(), silent: Arc::default(), closed };
        let accepted = proxy.accepted.clone();
        let silent = proxy.silent.clone();
        thread::spawn(move || {
            for client in listener.incoming() {
                let number = accepted.fetch_add(1, SeqCst);
                let mut client = client.unwrap();
                let mut server = TcpStream::connect(&server).unwrap();
                let mut from = client.try_clone().unwrap();
                let mut to = server.try_clone().unwrap();
                let close = close.clone();
                let silent = silent.clone();
                thread::spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = (to.shutdown(Shutdown::Both), close.send(number));
                });
                thread::spawn(move || {
                    let mut buf = [0; 4096];
                    while let Ok(len @ 1..) = server.read(&mut buf) {
                        if number >= silent.load(SeqCst) {
                            let _ = client.write_all(&buf[..len]);
                        }
                    }
                });
            }
        });
        proxy
    }
}

#[actix_rt::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn register_closes_its_connections_when_a_call_is_cancelled() {
    let mut schema = Schema::new("hung");
    let proxy = Proxy::start(schema.server);
    schema.server = proxy.addr.clone();
    let register = schema.register();
    assert!(join_all([register.read("a"), register.read("b")]).await.iter().all(Result::is_ok));
    assert_eq!(proxy.accepted.load(SeqCst), 2);

    proxy.silent.store(2, SeqCst);
    timeout(Duration::from_millis(100), register.read("a")).await.unwrap_err();
    for _ in 0..2 {
        proxy.closed.recv_timeout(TIMEOUT).unwrap();
    }
    timeout(TIMEOUT, register.read("a")).await.unwrap().unwrap();

    // A hanging call does not block the next call.
    proxy.silent.store(3, SeqCst);
    tokio::select! {
        biased;
        _ = register.read("a") => panic!("received a response on a blocked connection"),
        read = timeout(TIMEOUT, register.read("a")) => assert_eq!(read.unwrap().unwrap().0, 0),
    }
}

#[actix_rt::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn register_refuses_a_server_that_is_read_only() {
    let register = Schema::new("standby").register();
    sql("ALTER USER standby SET default_transaction_read_only = on");
    assert!(read_error(&register).await.ends_with("database does not allow writes"));
    sql("ALTER USER standby RESET default_transaction_read_only");
    register.read("a").await.unwrap();
}

#[actix_rt::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn register_names_a_wrong_password_without_showing_it() {
    let url = Schema::new("stranger").url().replace(Schema::PASSWORD, "herring");
    let register = PostgresLeaseStore::new(&url).unwrap();
    let error = register.read("a").await.unwrap_err();
    assert_eq!(error.to_string(), r#"PostgreSQL: password authentication failed for user "stranger""#);
    assert!(!format!("{error:?} {register:?}").contains("herring"));
}

#[actix_rt::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn register_accepts_both_connection_string_formats_with_whitespace() {
    let schema = Schema::new("pasted");
    let (host, port) = schema.server.split_once(':').unwrap();
    let pairs = format!("host={host} port={port} user=pasted password={} dbname=postgres", Schema::PASSWORD);
    for text in [schema.url(), pairs] {
        PostgresLeaseStore::new(&format!(" \t{text}\r\n")).unwrap().read("a").await.unwrap();
    }
}

#[test]
fn register_explains_an_invalid_connection_string_without_quoting_it() {
    for (text, why) in [
        ("\n", "names no host"),
        ("password=herring", "names no host"),
        ("postgres://u:herring@127.0.0.1:x/db", "option `port`"),
        ("host=127.0.0.1 password=red herring=1", "does not support"),
        ("host=127.0.0.1 password='herring", "write it as"),
        ("mysql://u:herring@127.0.0.1/db?a=b", "does not support"),
    ] {
        let error = PostgresLeaseStore::new(text).unwrap_err();
        assert!(error.to_string().contains(why) && !format!("{error:?}").contains("herring"), "{error}");
    }
}

pub(crate) fn accounts(arguments: &str) -> Command {
    let mut command = Command::new(programs::binary("accounts"));
    command.args(arguments.split(' '));
    command
}

/// Runs `accounts` and checks its summary.
fn assert_balanced(arguments: &str) {
    let Output { status, stdout, stderr } = accounts(arguments).arg("--json").output().unwrap();
    let said = format!("{}{}", String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    let lines = serde_json::Deserializer::from_slice(&stdout).into_iter();
    let lines: Vec<Value> = lines.collect::<Result<_, _>>().expect(&said);
    println!("{said}");
    assert!(status.success());
    assert_summary(&lines);
}

/// Checks the summary at the end of a run's output.
pub(crate) fn assert_summary(lines: &[Value]) {
    let [.., details, summary] = lines else { panic!("there is no summary") };
    assert_eq!(summary["event"], "summary");
    for figure in ["lost", "twice", "stale_writes_taken"] {
        assert_eq!(summary[figure], 0);
    }
    assert!(summary["counted"].as_u64() >= details["acknowledged"].as_u64());
    assert!(summary["moves"].as_u64() > Some(0));
    assert!(details["stale_writes_refused"].as_u64() > Some(0), "no stale write exercised the fence");
}

// Each seed is chosen so that the run begins with the fault in the test's name.

#[test]
#[ignore = "takes 20 s"]
fn accounts_by_view_lose_nothing_while_the_cluster_is_split() {
    assert_balanced("--register view --chaos --seed 80 --seconds 17");
}

#[test]
#[ignore = "needs tests/support/scripts/postgres, and takes 20 s"]
fn accounts_with_postgres_lose_nothing_when_writes_of_a_killed_node_arrive_late() {
    assert_balanced("--register postgres --chaos --seed 32 --seconds 17");
}

#[test]
#[ignore = "takes 25 s"]
fn accounts_with_raft_lose_nothing_when_a_voter_is_killed_and_loses_its_file() {
    assert_balanced("--register raft --chaos --seed 32 --seconds 20");
}

/// Sends a signal to a run while one of its nodes is paused. Returns the run's output after all its processes
/// have exited.
fn end_while_frozen(signal: Signal) -> Vec<String> {
    let (sender, lines) = mpsc::channel();
    // All processes inherit the harness's standard error, so this pipe closes when the last process exits.
    let (mut errors, to_errors) = std::io::pipe().unwrap();
    let run = Process::reading(
        accounts("--chaos --seed 21 --seconds 120 --rate 20").stderr(to_errors),
        move |line| sender.send(line).is_ok(),
    );
    while !lines.recv_timeout(TIMEOUT).unwrap().starts_with("freeze") {}
    thread::sleep(Duration::from_millis(100));
    run.signal(signal);
    let (sender, ended) = mpsc::channel();
    thread::spawn(move || sender.send(errors.read_to_end(&mut Vec::new())));
    ended.recv_timeout(TIMEOUT).expect("a child process is still running").unwrap();
    lines.iter().collect()
}

#[test]
#[ignore = "takes 4 s"]
fn accounts_leave_no_process_behind_when_the_harness_is_killed() {
    end_while_frozen(Signal::SIGKILL);
}

#[test]
#[ignore = "takes 7 s"]
fn accounts_end_with_a_summary_at_ctrl_c() {
    let lines = end_while_frozen(Signal::SIGINT);
    assert!(lines.last().is_some_and(|line| line.starts_with("summary: deposits=")), "{lines:?}");
}

#[test]
fn accounts_without_a_server_name_the_script_that_starts_one() {
    for (register, variable) in [("postgres", "DATABASE_URL"), ("kubernetes", "KUBERNETES_URL")] {
        let output = accounts(&format!("--register {register}")).env_remove(variable).output().unwrap();
        assert_eq!(output.status.code(), Some(2));
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(&format!("tests/support/scripts/{register}"))
        );
    }
}
