//! Requests between the release and the current code, during a leave and under flow control.

use std::time::Instant;

use memberlist_tests::agents::{Agents, NEWS};
use memberlist_tests::process::Signal;
use memberlist_tests::programs::{Executable, helper};
use serde_json::Value;

use super::released;

pub(super) const CALLER: usize = 0;
pub(super) const WORKER: usize = 1;

/// One request of this size fills a handler's queue, so the receiver pauses the sender.
const LARGE_BYTES: usize = 5_000_000;

/// The number of large requests in each round. Together they fit into the send queue.
const CONCURRENT_REQUESTS: usize = 4;

pub(super) fn start(caller: &Executable, worker: &Executable) -> Agents {
    let mut agents = Agents::default();
    agents.start(WORKER, worker, None, &[]);
    agents.start(CALLER, caller, Some(WORKER), &["--role", "caller"]);
    agents
}

/// Sends a command to `node`, and returns the outcome of the next request that ends.
fn outcome_after(agents: &mut Agents, node: usize, command: &str) -> Value {
    let from = agents.now();
    agents.tell(node, command);
    wait_for_outcomes(agents, from, 1).remove(0)
}

/// Waits until `count` requests have ended since line `from` of the output, and returns their outcomes.
fn wait_for_outcomes(agents: &mut Agents, from: usize, count: usize) -> Vec<Value> {
    loop {
        let next = agents.now();
        let results = agents.said(from, "result");
        if results.len() >= count {
            return results.iter().map(|(_, line)| line["outcome"].clone()).collect();
        }
        agents.wait_quietly("a request has ended", next, [CALLER], NEWS, |line| line["event"] == "result");
    }
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn leaving_node_answers_the_accepted_request_of_a_release_and_refuses_new_requests() {
    let mut agents = start(&released("worker"), &helper("worker"));
    agents.tell(CALLER, "hold");
    agents.wait("the request is accepted", 0, [WORKER], NEWS, |line| line["event"] == "holding");

    // No event marks the start of the refusal.
    agents.signal(WORKER, Signal::SIGTERM);
    let deadline = Instant::now() + NEWS;
    let refusal = loop {
        let outcome = outcome_after(&mut agents, CALLER, "ask 10 0");
        if outcome != "answered" || Instant::now() >= deadline {
            break outcome;
        }
    };
    assert_eq!(refusal, "busy");

    assert_eq!(outcome_after(&mut agents, WORKER, "release"), "answered");
    assert!(agents.end(WORKER).success());
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn large_requests_from_a_release_keep_working() {
    send_large_requests(start(&released("worker"), &helper("worker")));
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn large_requests_to_a_release_keep_working() {
    send_large_requests(start(&helper("worker"), &released("worker")));
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn release_accepts_repeated_pauses_waiting_responses_and_keepalives() {
    let mut agents = start(&released("worker"), &helper("worker"));
    for (command, count) in [("ask 700 1000000", 20), ("fetch 15000000", 4), ("upload 16000", 1)] {
        let from = agents.now();
        for _ in 0..count {
            agents.tell(CALLER, command);
        }
        assert_eq!(wait_for_outcomes(&mut agents, from, count), vec!["answered"; count], "{command}");
    }
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn release_reads_an_upload() {
    let mut agents = start(&helper("worker"), &released("worker"));
    for command in ["ask 0 0", "upload 10"] {
        assert_eq!(outcome_after(&mut agents, CALLER, command), "answered");
    }
}

fn send_large_requests(mut agents: Agents) {
    // Traffic on the main connection lets a resume overtake its pause in some rounds.
    agents.tell(CALLER, "start_pings");

    for round in 0..25 {
        let from = agents.now();
        for _ in 0..CONCURRENT_REQUESTS {
            agents.tell(CALLER, &format!("ask 0 {LARGE_BYTES}"));
        }
        let outcomes = wait_for_outcomes(&mut agents, from, CONCURRENT_REQUESTS);
        assert_eq!(outcomes, ["answered"; CONCURRENT_REQUESTS], "round {round}");
    }
    assert_eq!(outcome_after(&mut agents, CALLER, "ask 0 0"), "answered");
}
