//! One signal ends a process whose startup never finishes.

use std::error::Error;
use std::future::pending;
use std::process::{self, Command, Stdio};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use std::{env, thread};

use actix_memberlist::BeforeLeave;
use actix_memberlist::internal::request_shutdown;
use actix_memberlist::prelude::*;
use actix_web::App;
use memberlist_tests::loopback::{WAIT_LIMIT, local, real, started, wait_until};
use memberlist_tests::process::{Process, Signal};
use memberlist_tests::secs;

/// The variable that makes this test program the child process. Its value is the seed, which may be empty.
const CHILD_SEED: &str = "STUCK_STARTUP_SEED";

/// A deadline that a test cannot wait for.
const NEVER: Duration = secs(3600);

const MAIN_RETURNED: i32 = 7;
const LIBRARY_EXITED: i32 = 1;

type Outcome = Result<(), Box<dyn Error>>;

/// Starts a node as the guide does, and runs the rest of `main`, which must fail.
async fn application(
    seed: &str,
    deadline: Duration,
    main: impl AsyncFnOnce(GracefulShutdown, Cluster) -> Outcome,
) {
    let builder = if seed.is_empty() { local("stuck") } else { local("stuck").seeds(seed.to_owned()) };
    let node = started(builder).await;
    let shutdown = GracefulShutdown::on_signal(&node).unwrap().deadline(deadline);
    assert!(node.ready(Until::Members(if seed.is_empty() { 1 } else { 2 }), WAIT_LIMIT).await.unwrap());

    main(shutdown, node).await.unwrap_err();
}

fn ask_for_signal() {
    println!("\nstarting");
}

#[derive(Clone, Copy, PartialEq)]
enum Scenario {
    Alone(Signal),
    WithPeer(Signal),
    RepeatedCtrlC,
}

/// Runs the application in a child process, signals it during `startup`, and returns its exit status.
fn exit_status(scenario: Scenario, deadline: Duration, startup: impl Future<Output = ()>) -> i32 {
    exit_status_of_main(scenario, deadline, async |shutdown, _| {
        let start = async {
            ask_for_signal();
            startup.await;
            Ok(())
        };
        shutdown.startup(start).await
    })
}

fn exit_status_of_main(
    scenario: Scenario,
    deadline: Duration,
    main: impl AsyncFnOnce(GracefulShutdown, Cluster) -> Outcome,
) -> i32 {
    if let Ok(seed) = env::var(CHILD_SEED) {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(application(&seed, deadline, main));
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

/// Returns once the task runs, because tokio would otherwise discard it at the end of `main`.
fn start_endless_task() {
    let (report, has_started) = std::sync::mpsc::channel();
    tokio::task::spawn_blocking(move || {
        report.send(()).unwrap();
        block_forever();
    });
    has_started.recv().unwrap();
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
    assert_eq!(exit_status(Scenario::Alone(Signal::SIGTERM), NEVER, startup), MAIN_RETURNED);
}

#[test]
fn blocking_task_of_a_cancelled_startup_does_not_keep_the_process_alive() {
    let startup = async {
        start_endless_task();
        pending().await
    };
    assert_eq!(exit_status(Scenario::Alone(Signal::SIGINT), NEVER, startup), LIBRARY_EXITED);
}

#[test]
fn blocking_task_of_a_failed_startup_does_not_outlive_a_signal() {
    let status = exit_status_of_main(Scenario::Alone(Signal::SIGINT), NEVER, async |shutdown, _| {
        start_endless_task();
        let result = shutdown.startup(async { Err("no database".into()) }).await;
        drop(shutdown);
        ask_for_signal();
        result
    });
    assert_eq!(status, LIBRARY_EXITED);
}

#[test]
fn program_that_never_calls_run_after_its_startup_does_not_outlive_a_signal() {
    let status = exit_status_of_main(Scenario::Alone(Signal::SIGTERM), secs(2), async |shutdown, _| {
        shutdown.startup(async { Outcome::Ok(()) }).await?;
        ask_for_signal();
        pending().await
    });
    assert_eq!(status, LIBRARY_EXITED);
}

#[test]
fn waiting_application_factory_of_actix_web_does_not_outlive_a_signal() {
    let status = exit_status_of_main(Scenario::WithPeer(Signal::SIGTERM), secs(4), async |shutdown, _| {
        let app = || {
            ask_for_signal();
            App::new().data_factory(pending::<Result<(), ()>>)
        };
        shutdown.serve_actix("127.0.0.1:0", app).await?;
        Ok(())
    });
    assert_eq!(status, LIBRARY_EXITED);
}

#[test]
fn command_of_an_operator_ends_a_blocked_startup() {
    // SIGCONT has no effect on a running process.
    let status = exit_status_of_main(Scenario::WithPeer(Signal::SIGCONT), secs(4), async |shutdown, node| {
        let start = async {
            ask_for_signal();
            request_shutdown(&node).unwrap();
            block_forever();
            Ok(())
        };
        shutdown.startup(start).await
    });
    assert_eq!(status, LIBRARY_EXITED);
}

#[test]
fn first_ctrl_c_lets_the_work_of_a_standalone_startup_finish() {
    static HAS_FINISHED: AtomicBool = AtomicBool::new(false);
    let status = exit_status_of_main(Scenario::Alone(Signal::SIGINT), NEVER, async |shutdown, node| {
        node.before_leave(handler_fn(async |_: BeforeLeave| {
            tokio::time::sleep(secs(4)).await;
            HAS_FINISHED.store(true, SeqCst);
        }));
        let start = async {
            ask_for_signal();
            pending().await
        };

        let result = shutdown.startup(start).await;
        assert!(HAS_FINISHED.load(SeqCst));
        result
    });
    assert_eq!(status, MAIN_RETURNED);
}
