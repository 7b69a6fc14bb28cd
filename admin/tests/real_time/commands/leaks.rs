//! The manual's procedure for a leaked key.

use super::{pair, run, until_all_alive};
use crate::real_time::agents::{Agent, TestDir, count};

#[test]
fn excluded_host_gets_no_answer_over_the_connection_that_it_had() {
    let dir = TestDir::new("leak");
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
