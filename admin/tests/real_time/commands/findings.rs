//! The findings of `doctor` and `status` for faults of real agents.

use memberlist_tests::process::Signal;
use serde_json::{Value, json};

use super::{pair, run, until_all_alive};
use crate::real_time::agents::{Agent, TestDir, count, wait_until};

fn findings(dir: &TestDir, node: &str) -> Vec<Value> {
    let answer: Value =
        serde_json::from_slice(&dir.ask(&["--json", "--node", node, "doctor"]).stdout).unwrap();
    answer["findings"].as_array().unwrap().clone()
}

/// Waits until `node` has a single finding, with this kind and this culprit, and returns it.
fn only_finding(dir: &TestDir, node: &str, about: &str, culprit: &str) -> Value {
    let last = std::cell::RefCell::new(Value::Null);
    wait_until(|| match &findings(dir, node)[..] {
        [found] if found["about"] == about && found["culprits"] == json!([culprit]) => {
            last.replace(found.clone());
            None
        }
        other => Some(other.to_vec()),
    });
    let found = last.into_inner();
    assert!(found["summary"].as_str().unwrap().starts_with(culprit) && found["since"].is_string(), "{found}");
    found
}

fn until_healthy(dir: &TestDir, node: &str) {
    wait_until(|| Some(findings(dir, node)).filter(|found| !found.is_empty()));
}

#[test]
fn refused_commands_do_not_affect_health() {
    let dir = TestDir::new();
    let _agents = pair(&dir);
    until_healthy(&dir, "n2");
    assert_eq!(run(&dir, "n1", &["force-leave", "n77"]).0, 1);
    assert!(dir.log("n1").contains("operator command: force-leave n77; failed"), "{}", dir.log("n1"));
    for node in ["n1", "n2"] {
        assert_eq!(run(&dir, node, &["status"]), (0, "all is well: 2 members are alive\n".to_owned()));
    }
}

#[test]
fn dead_member_is_the_only_finding_also_after_a_refused_rotation() {
    let dir = TestDir::new();
    let [n1, _n2] = pair(&dir);
    let mut n3 = Agent::start(&dir, "n3", "127.0.0.1:0", &["--join", &n1.addr]);
    until_all_alive(&dir, &["n1", "n2", "n3"]);
    n3.stop(Signal::SIGKILL);
    for node in ["n1", "n2"] {
        dir.until(node, |answer| count(answer, "dead") == 1);
    }
    assert_eq!(only_finding(&dir, "n2", "dead", "n3")["severity"], "critical");
    assert_eq!(run(&dir, "n1", &["keys", "rotate", &dir.file("new.key")]).0, 1);
    assert_eq!(findings(&dir, "n2").len(), 1, "{:?}", findings(&dir, "n2"));

    let status = dir.ask(&["--node", "n2", "status"]);
    assert!(status.stdout.starts_with(b"n3 is dead") && status.stderr.is_empty(), "{status:?}");
    assert_eq!(status.status.code(), Some(1));
}

#[test]
fn new_node_reports_a_member_that_died_before_it_joined() {
    let dir = TestDir::new();
    let [n1, mut n2] = pair(&dir);
    n2.stop(Signal::SIGKILL);
    dir.until("n1", |answer| count(answer, "dead") == 1);
    let _n3 = Agent::start(&dir, "n3", "127.0.0.1:0", &["--join", &n1.addr]);
    assert_eq!(only_finding(&dir, "n3", "dead", "n2")["reporters"], json!(["n1"]));
    assert_eq!(run(&dir, "n3", &["force-leave", "n2"]).0, 0);
    until_healthy(&dir, "n1");
    until_healthy(&dir, "n3");
}

#[test]
fn new_node_does_not_lock_out_a_member_that_only_its_peers_expect_back() {
    let dir = TestDir::new();
    let [n1, mut n2] = pair(&dir);
    assert!(n2.stop(Signal::SIGTERM));
    dir.until("n1", |answer| count(answer, "left") == 1);
    let _n3 = Agent::start(&dir, "n3", "127.0.0.1:0", &["--join", &n1.addr]);
    dir.until("n3", |answer| count(answer, "alive") == 2);
    let rotate = |node| dir.ask(&["--node", node, "keys", "rotate", &dir.file("new.key")]);
    let refusal = String::from_utf8(rotate("n3").stderr).unwrap();
    assert!(refusal.contains("n2 is absent, and n1 expects it back"), "{refusal}");
    assert_eq!(run(&dir, "n3", &["force-leave", "n2"]).0, 0);
    assert!(rotate("n1").status.success());
}

#[test]
fn healthy_pair_is_not_blamed_for_a_wrong_key_on_its_host() {
    let dir = TestDir::new();
    let other = TestDir::new();
    let [n1, _n2] = pair(&dir);
    let _stranger = Agent::start(&other, "n3", "127.0.0.1:0", &["--join", &n1.addr]);
    only_finding(&dir, "n2", "refused", "127.0.0.1");
}

#[test]
fn damaged_peer_file_is_reported_and_replaced() {
    let dir = TestDir::new();
    std::fs::write(dir.file("n1.members.peers"), "actix-memberlist peers 1\ndead 17").unwrap();
    let _n1 = Agent::start(&dir, "n1", "127.0.0.1:0", &[]);
    let found = findings(&dir, "n1");
    let names_file = |finding: &Value| finding["text"].as_str().unwrap().contains("n1.members.peers");
    assert!(found.iter().any(names_file), "{found:?}");
    let read = || std::fs::read_to_string(dir.file("n1.members.peers")).unwrap();
    wait_until(|| Some(read()).filter(|text| !text.ends_with("end\n")));
}

#[test]
fn restart_after_a_rotation_causes_no_warning_finding() {
    let dir = TestDir::new();
    let [n1, mut n2] = pair(&dir);
    assert_eq!(run(&dir, "n1", &["keys", "rotate", &dir.file("new.key")]).0, 0);
    assert!(n2.stop(Signal::SIGTERM));
    let _n2 = Agent::start(&dir, "n2", &n2.addr, &["--join", &n1.addr]);
    until_all_alive(&dir, &["n1", "n2"]);
    assert!(dir.log("n2").contains("instead of the configured key"), "{}", dir.log("n2"));
    let found = findings(&dir, "n2");
    assert!(found.iter().all(|finding| finding["about"] != "log"), "{found:?}");
}

#[test]
fn seed_with_an_old_key_is_blamed_on_both_sides_until_it_is_repaired() {
    let dir = TestDir::new();
    let mut odd = Agent::start(&dir, "n3", "127.0.0.1:0", &[]);
    let [n1, _n2] = ["n1", "n2"].map(|name| Agent::start(&dir, name, "127.0.0.1:0", &["--join", &odd.addr]));
    until_all_alive(&dir, &["n1", "n2", "n3"]);
    assert_eq!(run(&dir, "n1", &["keys", "rotate", &dir.file("new.key")]).0, 0);
    let mut restart_without_keyring = || {
        assert!(odd.stop(Signal::SIGTERM));
        std::fs::remove_file(dir.file("n3.keys")).unwrap();
        let _ = std::fs::remove_file(dir.file("n3.keys.replaced"));
        odd = Agent::start(&dir, "n3", &odd.addr, &["--join", &n1.addr]);
    };
    restart_without_keyring();
    for (node, about) in [("n1", "refused"), ("n2", "refused"), ("n3", "join")] {
        let found = only_finding(&dir, node, about, "n3");
        assert!(found["advice"].as_str().unwrap().ends_with("Do not change the other members."), "{found}");
    }
    std::fs::copy(dir.file("new.key"), dir.file("key")).unwrap();
    restart_without_keyring();
    until_all_alive(&dir, &["n1", "n2", "n3"]);
    until_healthy(&dir, "n1");
}

#[test]
fn member_that_missed_a_step_of_a_rotation_is_blamed_by_every_node() {
    let dir = TestDir::new();
    let [n1, _n2] = pair(&dir);
    let _n3 = Agent::start(&dir, "n3", "127.0.0.1:0", &["--join", &n1.addr]);
    until_all_alive(&dir, &["n1", "n2", "n3"]);
    assert!(dir.ask(&["keygen", &dir.file("new.key")]).status.success());
    let install = |node| assert_eq!(run(&dir, node, &["keys", "install", &dir.file("new.key")]).0, 0);
    install("n1");
    install("n2");
    for node in ["n1", "n3"] {
        only_finding(&dir, node, "keys", "n3");
    }
    install("n3");
    until_healthy(&dir, "n1");
}
