//! Runs the examples of the actor system, which need no input, and checks their output.

use std::process::Command;

use memberlist_tests::programs;

fn assert_prints(example: &str, expected: &[&str]) {
    let output = Command::new(programs::example(example)).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let printed = String::from_utf8_lossy(&output.stdout);
    for text in expected {
        assert!(printed.contains(text), "{example} did not print {text:?}:\n{printed}");
    }
}

#[test]
fn hello_actor_example_follows_the_members_and_greets_its_peer() {
    assert_prints("hello_actor", &["ann: bob joined", "bob: ann joined", "hello, ann", "hello, bob"]);
}

#[test]
fn node_actor_example_subscribes_serves_sends_and_broadcasts() {
    assert_prints(
        "node_actor",
        &["ann got: hello from bob", "bob got: hello from ann", "bob got: news from ann"],
    );
}

#[test]
fn restart_example_restarts_an_actor_without_affecting_peers() {
    assert_prints("restart", &["restarted Transport", "bob noticed nothing", "carol noticed nothing"]);
}
