//! Three `worker` processes are replaced while a fourth process sends them 100 requests a second.

use memberlist_tests::agents::{Agents, NEWS, about, name};
use memberlist_tests::process::Signal;
use memberlist_tests::programs::helper;

const CALLER: usize = 0;
const REPLICAS: usize = 3;

/// The number of responses after which a worker counts as being under load. They take about a second.
const WARM_UP_RESPONSES: usize = 30;

fn wait_for_load(agents: &mut Agents, worker: usize) {
    let what = format!("{} responds", name(worker));
    for _ in 0..WARM_UP_RESPONSES {
        let from = agents.now();
        agents.wait_quietly(&what, from, [CALLER], NEWS, about(worker, &["result"]));
    }
}

#[test]
fn rolling_deploy_fails_no_request_of_a_caller_that_retries_what_was_not_executed() {
    let program = &helper("worker");
    let mut agents = Agents::default();
    agents.start(CALLER, program, None, &["--role", "caller"]);
    for worker in 1..=REPLICAS {
        agents.start(worker, program, Some(CALLER), &[]);
    }
    agents.tell(CALLER, "start_load");

    for worker in 1..=REPLICAS {
        wait_for_load(&mut agents, worker);
        agents.signal(worker, Signal::SIGTERM);
        assert!(agents.end(worker).success());

        let successor = worker + REPLICAS;
        agents.start(successor, program, Some(CALLER), &[]);
        wait_for_load(&mut agents, successor);
    }

    agents.tell(CALLER, "stop_load");
    agents.wait("all requests have ended", 0, [CALLER], NEWS, |line| line["event"] == "load_stopped");

    // The caller never retries a request with an unknown outcome, so such a request counts as failed.
    let results = agents.said(0, "result").into_iter().map(|(_, line)| line);
    let (answered, failed): (Vec<_>, Vec<_>) = results.partition(|line| line["outcome"] == "answered");
    assert!(failed.is_empty(), "{} requests failed: {failed:?}", failed.len());
    assert_eq!(agents.said(0, "load_stopped")[0].1["requests"], answered.len());
}
