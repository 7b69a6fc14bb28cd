//! One signal ends a process whose startup never finishes.

use std::error::Error;
use std::future::pending;
use std::process::{self, Command, Stdio};
use std::time::Duration;
use std::{env, thread};

use actix_memberlist::{GracefulShutdown, MemberState, Until};
use memberlist_tests::loopback::{WAIT_LIMIT, local, real, started, wait_until};
use memberlist_tests::process::{Process, Signal};
use memberlist_tests::secs;

/// The variable that makes this test program the child process. Its value is the seed, which may be empty.
const CHILD_SEED: &str = "STUCK_STARTUP_SEED";

/// A deadline that a test cannot wait for.
const NEVER: Duration = secs(3600);

const MAIN_RETURNED: i32 = 7;
const LIBRARY_EXITED: i32 = 1;

/// The `main` of the guide.
async fn application(
    seed: &str,
    deadline: Duration,
    startup: impl Future<Output = ()>,
) -> Result<(), Box<dyn Error>> {
    let builder = if seed.is_empty() { local("stuck") } else { local("stuck").seeds(seed.to_owned()) };
    let node = builder.start().await?;
    let shutdown = GracefulShutdown::on_signal(&node)?.deadline(deadline);

    let start = async {
        node.ready(Until::Members(if seed.is_empty() { 1 } else { 2 }), WAIT_LIMIT).await?;
        println!("\nstarting");
        startup.await;
        Ok(())
    };
    shutdown.startup(start).await
}

#[derive(Clone, Copy, PartialEq)]
enum Scenario {
    Alone(Signal),
    WithPeer(Signal),
    RepeatedCtrlC,
}

/// Runs the application in a child process, signals it during `startup`, and returns its exit status.
fn exit_status(scenario: Scenario, deadline: Duration, startup: impl Future<Output = ()>) -> i32 {
    if let Ok(seed) = env::var(CHILD_SEED) {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let error = runtime.block_on(application(&seed, deadline, startup)).unwrap_err();
        assert!(error.to_string().contains("the startup was cancelled"), "{error}");
        drop(runtime);
        process::exit(MAIN_RETURNED);
    }

    real(async {
        let peer = started(local("peer")).await;
        let peer_addr = peer.view().local().addr.to_string();
        let (seed, signal) = match scenario {
            Scenario::Alone(signal) => ("", signal),
            Scenario::WithPeer(signal) => (peer_addr.as_str(), signal),
            Scenario::RepeatedCtrlC => (peer_addr.as_str(), Signal::SIGINT),
        };
        let mut program = Command::new(env::current_exe().unwrap());
        program.args(["--exact", thread::current().name().unwrap(), "--nocapture"]).env(CHILD_SEED, seed);
        let mut child = Process::spawn(program.stdout(Stdio::piped()));
        let mut lines = child.lines();
        assert!(lines.any(|line| line == "starting"));

        child.signal(signal);
        let has_exited = || {
            if scenario == Scenario::RepeatedCtrlC {
                child.signal(signal);
            }
            child.try_wait().unwrap().is_some()
        };
        wait_until("the exit", has_exited).await;

        if !seed.is_empty() {
            wait_until("the leave", || peer.view().count(MemberState::Left) == 1).await;
        }
        child.wait().unwrap().code().unwrap()
    })
}

fn block_forever() {
    loop {
        thread::park();
    }
}

#[test]
fn waiting_startup_leaves_and_returns_after_one_signal() {
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        assert_eq!(exit_status(Scenario::WithPeer(signal), NEVER, pending()), MAIN_RETURNED);
        assert_eq!(exit_status(Scenario::Alone(signal), NEVER, pending()), MAIN_RETURNED);
    }
}

#[test]
fn blocked_startup_leaves_and_exits_at_the_deadline() {
    let startup = async { block_forever() };
    assert_eq!(exit_status(Scenario::WithPeer(Signal::SIGTERM), secs(5), startup), LIBRARY_EXITED);
}

#[test]
fn blocked_startup_leaves_and_exits_early_after_a_second_ctrl_c() {
    let startup = async { block_forever() };
    assert_eq!(exit_status(Scenario::RepeatedCtrlC, NEVER, startup), LIBRARY_EXITED);
}

#[test]
fn startup_that_unblocks_before_the_deadline_returns_by_itself() {
    let startup = async {
        thread::sleep(secs(4));
        pending().await
    };
    assert_eq!(exit_status(Scenario::WithPeer(Signal::SIGTERM), NEVER, startup), MAIN_RETURNED);
}

#[test]
fn blocking_task_of_a_standalone_startup_does_not_keep_the_process_alive() {
    // The startup waits for the task to begin, because tokio would otherwise discard the task.
    let startup = async {
        let (report, has_started) = std::sync::mpsc::channel();
        let task = tokio::task::spawn_blocking(move || {
            report.send(()).unwrap();
            block_forever();
        });
        has_started.recv().unwrap();
        task.await.unwrap();
    };
    assert_eq!(exit_status(Scenario::Alone(Signal::SIGINT), NEVER, startup), LIBRARY_EXITED);
}
