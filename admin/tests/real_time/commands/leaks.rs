//! The manual's procedure for a leaked key.

use super::{pair, run, until_all_alive};
use crate::real_time::agents::{Agent, TestDir, count};

#[test]
fn excluded_host_gets_no_answer_over_the_connection_that_it_had() {
    let dir = TestDir::new();
    let [n1, _n2] = pair(&dir);
    let _excluded = Agent::start(&dir, "n3", "127.0.0.1:0", &["--join", &n1.addr]);
    until_all_alive(&dir, &["n1", "n2", "n3"]);
    // This query travels over a connection between the nodes.
    let query = || run(&dir, "n3", &["rtt", "n2", "--from", "n1"]);
    assert_eq!(query().0, 0);

    let (old, new) = (dir.file("key"), dir.file("new.key"));
    assert!(dir.ask(&["keygen", &new]).status.success());
    for step in [["keys", "install", &new], ["keys", "use", &new], ["keys", "remove", &old]] {
        for node in ["n1", "n2"] {
            let (code, printed) = run(&dir, node, &step);
            assert_eq!(code, 0, "{step:?} on {node}: {printed}");
        }
    }
    assert_eq!(query().0, 1);
    dir.until("n1", |answer| count(answer, "dead") == 1);
    assert_eq!(run(&dir, "n1", &["force-leave", "n3"]).0, 0);
    dir.until("n2", |answer| count(answer, "left") == 1 && count(answer, "alive") == 2);
    assert_eq!(query().0, 1);
}

#[test]
fn mistyped_key_appears_neither_in_the_error_nor_in_the_log() {
    let dir = TestDir::new();
    let _agents = pair(&dir);
    let key_without_last_digit = &"5ec2e7".repeat(11)[..63];

    for command in ["use", "remove"] {
        let (code, printed) = run(&dir, "n1", &["keys", command, key_without_last_digit]);
        assert!(code == 1 && !printed.contains("5ec2e7"), "{printed}");
    }
    let (_, printed) = run(&dir, "n1", &["keys", "use", "0123ABCD"]);
    assert!(printed.contains("this node has no key \"0123abcd\""), "{printed}");

    let log = dir.log("n1");
    assert!(!log.contains("5ec2e7"), "{log}");
}
