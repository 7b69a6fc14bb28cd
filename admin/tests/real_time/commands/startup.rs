//! `check`, `wait`, and the exit status of an agent that cannot start.

use std::net::TcpListener;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use super::run;
use crate::real_time::agents::{Agent, TestDir};

fn check(dir: &TestDir, settings: &str) -> String {
    std::fs::write(dir.file("check.toml"), settings).unwrap();
    let output = dir.ask(&["check", &dir.file("check.toml")]);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn check_describes_what_the_agent_would_do() {
    let dir = TestDir::new();
    let printed = check(&dir, "# name = \"n1\"\n");
    for expected in [
        "is valid, but contains no settings",
        "which is the host name",
        "listen on 127.0.0.1:7946, where other hosts cannot reach it",
        "run alone",
        "not encrypt its traffic",
        "forget its peers",
    ] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
    assert!(check(&dir, "bind = \"10.0.0.1\"").contains("refuse to start, because it has no key"));

    let (key, keys, members) = (dir.file("key"), dir.file("keys"), dir.file("members"));
    let files = format!("key_file = {key:?}\nkeyring_file = {keys:?}\nrejoin_file = {members:?}");
    let printed = check(&dir, &format!("name = \"n1\"\nbind = \"10.0.0.1\"\njoin = [\"10.0.0.2\"]\n{files}"));
    let id = std::fs::read_to_string(key).unwrap().parse::<actix_memberlist::Key>().unwrap().id();
    let effects = format!(
        "would:\n  - use the name \"n1\"\n  - listen on 10.0.0.1:7946\n  - join through 10.0.0.2\n  - use the key {id}\n"
    );
    assert!(printed.ends_with(&effects) && !printed.contains("no settings"), "{printed}");
}

#[test]
fn wait_waits_for_an_agent_that_has_not_started() {
    let dir = TestDir::new();
    let waiting = [&["--node", "n1"][..], &[]].map(|target| {
        dir.program().args(target).args(["wait", "--members", "1"]).stdout(Stdio::piped()).spawn().unwrap()
    });
    // This also gives the other two commands time to find that no agent is running.
    let begin = Instant::now();
    let (code, printed) = run(&dir, "n1", &["wait", "--members", "1", "--timeout", "500ms"]);
    assert!(code == 3 && printed.starts_with("timed out after 500ms: no agent named n1"), "{printed}");
    assert!(begin.elapsed() >= Duration::from_millis(500));

    let _agent = Agent::start(&dir, "n1", "127.0.0.1:0", &[]);
    for wait in waiting {
        let output = wait.wait_with_output().unwrap();
        assert!(output.status.success() && output.stdout == b"1 member is alive\n", "{output:?}");
    }
}

/// Returns the exit status after which the shipped systemd unit does not restart the agent.
fn final_status() -> i32 {
    let mut unit = include_str!("../../../deploy/memberlist.service").lines();
    unit.find_map(|line| line.strip_prefix("RestartPreventExitStatus=")).unwrap().parse().unwrap()
}

#[track_caller]
fn assert_exit(output: &Output, status: i32, cause: &str) {
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(status) && printed.contains(cause), "{cause}: {output:?}");
}

#[test]
fn systemd_does_not_restart_an_agent_with_wrong_settings() {
    let dir = TestDir::new();
    let (key, garbage, missing) = (dir.file("key"), dir.file("garbage"), dir.file("missing/file"));
    std::fs::write(&garbage, "probe_interval = yes").unwrap();
    for (flags, cause) in [
        (&["--bogus"][..], "--bogus"),
        (&["--config", &missing], "No such file"),
        (&["--config", &garbage], "line 1"),
        (&["--key-file", &missing], "No such file"),
        (&["--key-file", &garbage], "garbage"),
        (&["--advertise", "10.0.0.1"], "key is not set"),
        (&["--advertise", "224.0.0.1"], "a unicast address"),
        (&["--keyring-file", &garbage], "is invalid"),
        (&["--keyring-file", &missing], "does not exist yet"),
        (&["--keyring-file", &missing, "--key-file", &key], "its directory does not exist"),
        (&["--socket", &garbage], "is not a socket"),
        (&["--socket", &missing], "cannot listen on"),
    ] {
        let output = dir.ask(&[&["agent", "--name", "n1", "--bind", "127.0.0.1:0"], flags].concat());
        assert_exit(&output, final_status(), cause);
    }
}

#[test]
fn systemd_restarts_an_agent_after_a_transient_error() {
    let dir = TestDir::new();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let used = listener.local_addr().unwrap().to_string();
    let _previous = Agent::start(&dir, "previous", "127.0.0.1:0", &[]);
    for (flags, cause) in [
        (&["--name", "n1", "--bind", &used][..], "cannot bind"),
        (&["--name", "n1", "--bind", "127.0.0.1:0", "--http", &used], "--http"),
        (&["--name", "previous", "--bind", "127.0.0.1:0"], "another agent is listening"),
    ] {
        assert_exit(&dir.ask(&[&["agent"], flags].concat()), 1, cause);
    }
    // A file size limit of zero makes writes fail, as a full disk does.
    let mut limited = Command::new("sh");
    limited.args(["-c", "trap '' XFSZ; ulimit -f 0; exec \"$@\"", "sh", env!("CARGO_BIN_EXE_memberlist")]);
    limited.args(["agent", "--name", "n1", "--bind", "127.0.0.1:0", "--socket", &dir.file("n1.sock")]);
    limited.args(["--key-file", &dir.file("key"), "--keyring-file", &dir.file("keys")]);
    assert_exit(&limited.output().unwrap(), 1, "cannot be written");
}

#[test]
fn check_refuses_each_setting_that_the_agent_refuses_and_names_its_line() {
    let dir = TestDir::new();
    let file = dir.file("wrong.toml");
    let long = "x ".repeat(300);
    for setting in [
        "name = ''".to_owned(),
        r#"name = "a\tb""#.to_owned(),
        format!("name = '{}'", &long[..200]),
        format!("label = '{long}'"),
        format!("accept_labels = ['{long}']"),
        format!("accept_labels = {:?}", ["old"; 17]),
        format!("tags.role = '{long}'"),
        "advertise = '0.0.0.0'".to_owned(),
        "tcp_only = true\ncluster.wire = 'hashicorp'".to_owned(),
        "cluster.cidrs_allowed = ['10.0.0.0/8']".to_owned(),
        "cluster.gossip_verify_incoming = false\nadvertise = '192.0.2.1'".to_owned(),
        format!("keyring_file = {file:?}"),
        format!("keyring_file = {:?}", dir.file("")),
        "socket = ''".to_owned(),
        format!("socket = {file:?}"),
        format!("socket = {:?}", dir.file("missing/socket")),
    ] {
        std::fs::write(&file, format!("bind = '127.0.0.1:0'\nkey_file = {:?}\n{setting}", dir.file("key")))
            .unwrap();
        assert_exit(&dir.ask(&["check", &file]), 2, "line 3: ");
        assert_eq!(dir.ask(&["agent", "--config", &file]).status.code(), Some(2), "{setting}");
    }
}

#[test]
fn check_accepts_a_file_for_another_host_and_states_that_it_fails_here() {
    let dir = TestDir::new();
    let printed = check(&dir, "bind = '0.0.0.0'\ncluster.cidrs_allowed = ['203.0.113.77/32']");
    assert!(printed.contains("fail to start on this host: "), "{printed}");
}
