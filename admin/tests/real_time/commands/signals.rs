//! A duplicate signal does not abort a graceful shutdown, but a later signal does.

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use actix_memberlist::{Cluster, GracefulShutdown};
use futures_util::FutureExt;
use memberlist_tests::http::Connection;
use memberlist_tests::process::{Process, Signal};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use super::pair;
use crate::real_time::agents::{Agent, TestDir, count, wait_until};

/// The time after a signal within which further signals count as duplicates.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(1);

const HOUR: Duration = Duration::from_secs(3600);

/// Starts a request to `n1` and withholds its body. The agent's shutdown waits for this request, and would
/// otherwise end before a second signal can arrive.
fn open_request(dir: &TestDir) -> Connection<UnixStream> {
    let mut connection = Connection::over(UnixStream::connect(dir.file("memberlist/n1.sock")).unwrap());
    let headers = "content-type: application/json\r\nexpect: 100-continue\r\n";
    assert_eq!(connection.begin("POST", "/v1/tags", headers, 2, "").unwrap().status, 100);
    connection
}

/// Sends `signal` to the process every 50 ms until the process exits. Returns the exit status.
fn signal_until_exit(process: &mut Process, signal: Signal) -> Option<i32> {
    wait_until(|| process.try_wait().unwrap().is_none().then(|| process.signal(signal)));
    process.wait().unwrap().code()
}

#[test]
fn agent_leaves_despite_a_duplicate_sigterm() {
    let dir = TestDir::new();
    let [mut n1, _n2] = pair(&dir);
    let request = open_request(&dir);
    // Without the delay, the kernel could merge the two signals.
    let twice = "kill -TERM $0; sleep 0.05; kill -TERM $0; sleep 0.05";
    assert!(Command::new("sh").args(["-c", twice, &n1.process.id().to_string()]).status().unwrap().success());
    drop(request);
    assert!(n1.wait_for_exit(), "{}", dir.log("n1"));
    dir.until("n2", |answer| count(answer, "left") == 1);
}

#[test]
fn agent_stops_immediately_after_a_later_sigterm() {
    let dir = TestDir::new();
    let mut n1 = Agent::start(&dir, "n1", "127.0.0.1:0", &[]);
    let _request = open_request(&dir);
    let begin = Instant::now();
    assert_eq!(signal_until_exit(&mut n1.process, Signal::SIGTERM), Some(130), "{}", dir.log("n1"));
    assert!(begin.elapsed() >= DUPLICATE_WINDOW);
}

/// Runs `application` in a child process that receives `repeated` every 50 ms. The child is this test
/// program, restricted to the current test, because signal handlers stay installed for the life of a process.
fn under_repeated_signals(repeated: Signal, application: impl AsyncFnOnce(Cluster)) {
    const IS_CHILD: &str = "SIGNAL_TEST_CHILD";
    if std::env::var_os(IS_CHILD).is_some() {
        return actix::System::new().block_on(async {
            let _handlers =
                [SignalKind::terminate(), SignalKind::interrupt()].map(|kind| signal(kind).unwrap());
            let node = Cluster::builder("a").bind_addr("127.0.0.1:0").start().await.unwrap();
            std::io::stdout().write_all(b"\nready\n").unwrap();
            application(node).await;
        });
    }
    let mut program = Command::new(std::env::current_exe().unwrap());
    program.args(["--exact", std::thread::current().name().unwrap(), "--nocapture"]).env(IS_CHILD, "1");
    let mut child = Process::spawn(program.stdout(Stdio::piped()));
    let mut lines = child.lines();
    assert!(lines.any(|line| line == "ready"));
    assert_eq!(signal_until_exit(&mut child, repeated), Some(0));
}

#[test]
fn graceful_shutdown_drains_until_a_later_sigint() {
    under_repeated_signals(Signal::SIGINT, async |node| {
        let begin = Instant::now();
        let shutdown = GracefulShutdown::on_signal(&node).unwrap().deadline(HOUR).drain_delay(HOUR / 4);
        shutdown.run(shutdown.stop_serving().map(Ok)).await.unwrap();
        assert!(begin.elapsed() >= DUPLICATE_WINDOW, "{:?}", begin.elapsed());
    });
}
