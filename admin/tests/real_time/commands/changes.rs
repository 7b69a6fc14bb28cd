//! Commands that change something report what really happened.

use std::process::Stdio;

use memberlist_tests::process::{Process, Signal};
use serde_json::json;

use super::{pair, run, until_all_alive};
use crate::real_time::agents::{Agent, TestDir, first_line, wait_until};

#[test]
fn repeated_rotation_reports_that_nothing_changed() {
    let dir = TestDir::new();
    let _agents = pair(&dir);
    let new = dir.file("new.key");
    let rotate = ["keys", "rotate", &new];
    let (code, first) = run(&dir, "n1", &rotate);
    assert!(code == 0 && first.starts_with("all 2 nodes have the key "), "{first}");
    let (code, second) = run(&dir, "n1", &rotate);
    assert!(code == 0 && second.starts_with("nothing changed: all 2 nodes already use the key "), "{second}");
    assert!(second.contains("a file that does not exist yet"), "{second}");
    assert!(dir.log("n1").contains(" (nothing changed)\n"));

    // The rotation has work to do if only a peer still accepts the old key.
    dir.json("n2", &["keys", "install", &dir.file("key")]);
    assert_eq!(dir.json("n1", &rotate)["changed"], true);
    assert_eq!(dir.json("n1", &rotate)["changed"], false);

    assert_eq!(dir.json("n1", &["label", "shop"])["changed"], true);
    let (code, printed) = run(&dir, "n1", &["label", "shop"]);
    assert!(
        code == 0 && printed.starts_with("nothing changed: all 2 nodes already use the label"),
        "{printed}"
    );
}

#[test]
fn unsaved_tags_fail_the_command_and_are_saved_later() {
    let dir = TestDir::new();
    let start = || Agent::start(&dir, "n1", "127.0.0.1:0", &[]);
    let mut agent = start();
    let tags = || dir.json("n1", &["info"])["tags"].clone();
    // A directory in place of the temporary file makes every write fail, even for root.
    let obstacle = dir.file("n1.members.tags.new");
    std::fs::create_dir(&obstacle).unwrap();
    for (command, effect) in [
        (&["drain"][..], "the node is drained"),
        (&["drain"], "the node is drained"),
        (&["tags", "set", "role=db"], "the tags are changed"),
    ] {
        let (code, printed) = run(&dir, "n1", command);
        assert_eq!(code, 1, "{printed}");
        assert!(
            printed.starts_with(&format!("{effect}, but a restart would revert the change")),
            "{printed}"
        );
        assert!(printed.contains("n1.members.tags"), "{printed}");
    }
    assert_eq!(tags(), json!({ "drain": "true", "role": "db" }));
    assert_eq!(dir.log("n1").matches("cannot save the tags set by commands").count(), 1);

    std::fs::remove_dir(&obstacle).unwrap();
    wait_until(|| Some(dir.log("n1")).filter(|log| !log.contains("saved the tags set by commands after")));
    assert!(!agent.stop(Signal::SIGKILL));
    agent = start();
    assert_eq!(tags(), json!({ "drain": "true", "role": "db" }));

    // A successful command has already written the file.
    assert_eq!(dir.json("n1", &["drain", "--off"])["saved"], true);
    assert!(!agent.stop(Signal::SIGKILL));
    let _agent = start();
    assert_eq!(tags(), json!({ "role": "db" }));
}

#[test]
fn bootstrap_makes_an_agent_ready_whose_seed_is_unreachable() {
    let dir = TestDir::new();
    let _agent = Agent::start(&dir, "n1", "127.0.0.1:0", &["--join", "127.0.0.1:1"]);
    wait_until(|| Some(dir.log("n1")).filter(|log| !log.contains("failed to join any seed")));
    assert_eq!(dir.json("n1", &["info"])["ready"], false);
    let (code, printed) = run(&dir, "n1", &["bootstrap"]);
    assert!(
        code == 0 && printed.starts_with("the node no longer waits for its seeds; members: 1"),
        "{printed}"
    );
    assert_eq!(dir.json("n1", &["info"])["ready"], true);

    let _agent = Agent::start(&dir, "n2", "127.0.0.1:0", &["--join", "127.0.0.1:1", "--bootstrap"]);
    wait_until(|| Some(dir.json("n2", &["info"])).filter(|info| info["ready"] != true));
}

#[test]
fn status_names_a_drained_member_and_fails_when_none_is_ready() {
    let dir = TestDir::new();
    let _agents = pair(&dir);
    let until = |command, code, start: &str| {
        wait_until(|| {
            Some(run(&dir, "n1", &[command])).filter(|seen| seen.0 != code || !seen.1.starts_with(start))
        });
    };

    dir.json("n2", &["drain"]);
    until("status", 0, "2 members are alive; n2: not ready (drained)\n");
    until("doctor", 0, "no findings, but not everything is in service\nhint: n2: not ready (drained)");

    dir.json("n1", &["drain"]);
    until("status", 1, "no replica is ready: n1, n2 (drained)");
}

#[test]
fn change_that_a_restart_would_revert_is_refused_unless_it_is_forced() {
    let dir = TestDir::new();
    let n1 = Agent::start(&dir, "n1", "127.0.0.1:0", &[]);
    let mut program = dir.program();
    program.args(["--json", "agent", "--name", "n2", "--bind", "127.0.0.1:0", "--join", &n1.addr]);
    program.args(["--config", &dir.file("patient.toml"), "--log", "off"]);
    program.env("MEMBERLIST_KEY", std::fs::read_to_string(dir.file("key")).unwrap());
    let mut n2 = Process::spawn(program.stdout(Stdio::piped()));
    first_line(&mut n2);
    until_all_alive(&dir, &["n1", "n2"]);

    for (command, setting, cause) in [
        (&["keys", "rotate", &dir.file("new.key")][..], "keys", "n2: has no keyring file"),
        (&["label", "shop"], "label", "n2: has no rejoin file"),
    ] {
        let current = || ["n1", "n2"].map(|node| dir.json(node, &["info"])[setting].take());
        let before = current();
        let (code, printed) = run(&dir, "n1", command);
        assert!(code == 1 && printed.contains(cause) && printed.contains("--force"), "{printed}");
        assert_eq!(current(), before);

        assert_eq!(dir.json("n1", &[command, &["--force"]].concat())["forgotten_at"], json!(["n2"]));
        assert_ne!(current()[1], before[1]);
        assert_eq!(dir.json("n1", command)["changed"], false);
    }
}
