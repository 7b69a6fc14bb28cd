//! End-to-end tests of typical operator tasks, using the CLI and agents on loopback.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use memberlist_tests::process::{Process, Signal};
use serde_json::{Value, json};

use crate::real_time::agents::{Agent, TestDir, count, first_line, wait_until};

#[test]
fn commands_work_and_status_is_green_in_tcp_only_mode() {
    let dir = TestDir::new();
    let settings = dir.file("tcp.toml");
    std::fs::write(&settings, "tcp_only = true\n").unwrap();
    let n1 = Agent::start(&dir, "n1", "127.0.0.1:0", &["--tcp-only"]);
    let _n2 = Agent::start(&dir, "n2", "127.0.0.1:0", &["--config", &settings, "--join", &n1.addr]);
    let mut n3 = Agent::start(&dir, "n3", "127.0.0.1:0", &["--tcp-only=On", "--join", &n1.addr]);
    for node in ["n1", "n2", "n3"] {
        dir.until(node, |answer| count(answer, "alive") == 3);
        assert_eq!(dir.json(node, &["info"])["tcp_only"], true, "{node}");
    }
    wait_until(|| {
        let status = dir.ask(&["--node", "n2", "status"]);
        Some(status).filter(|status| status.stdout != b"all is well: 3 members are alive (TCP only)\n")
    });
    wait_until(|| Some(dir.json("n1", &["rtt", "n2", "--from", "n3"])).filter(|rtt| rtt["answered"] != 5));
    assert_eq!(dir.json("n1", &["keys", "rotate", &dir.file("new.key")])["done"], true);
    assert_eq!(dir.json("n1", &["label", "shop"])["done"], true);
    dir.json("n1", &["tags", "set", "role=web"]);
    dir.until("n3", |answer| answer["members"][0]["tags"]["role"] == "web");
    assert!(n3.stop(Signal::SIGTERM));
    dir.until("n2", |answer| count(answer, "left") == 1);
}

#[test]
fn tcp_only_variable_overrides_the_file_and_rejects_other_values() {
    let dir = TestDir::new();
    let settings = dir.file("tcp.toml");
    std::fs::write(&settings, "tcp_only = true\n").unwrap();
    let agent = |value: &str| {
        let mut program = dir.program();
        program.env("MEMBERLIST_TCP_ONLY", value).stdout(Stdio::piped());
        program.args(["--json", "agent", "--name", value, "--bind", "127.0.0.1:0", "--config", &settings]);
        program
    };
    for (value, expected) in [("NO", false), ("0", false), ("Yes", true)] {
        let mut process = Process::spawn(agent(value).stderr(Stdio::null()));
        first_line(&mut process);
        assert_eq!(dir.json(value, &["status"])["tcp_only"], expected, "{value}");
    }
    let refused = agent("maybe").output().unwrap();
    let printed = String::from_utf8_lossy(&refused.stderr);
    assert!(
        refused.status.code() == Some(2) && printed.contains("--tcp-only") && printed.contains("off"),
        "{printed}"
    );
}

#[test]
fn commands_do_each_task_of_an_operators_week() {
    let dir = TestDir::new();
    let nobody = dir.ask(&["members"]);
    assert_eq!(nobody.status.code(), Some(3), "no node is running yet");

    let mut agents = monday(&dir);
    tuesday(&dir, &mut agents);
    wednesday(&dir, &mut agents);
    thursday(&dir, &agents[0].addr);
    friday(&dir, &mut agents);
}

/// Starts an agent with the usual timeouts, because the nodes must detect a paused process.
fn start_lan_agent(dir: &TestDir, name: &str, seed: &str) -> Agent {
    Agent::start(dir, name, "127.0.0.1:0", &["--preset", "lan", "--join", seed])
}

/// Forms a cluster of `n1` to `n5`.
fn monday(dir: &TestDir) -> [Agent; 5] {
    let n1 = Agent::start(dir, "n1", "127.0.0.1:0", &["--preset", "lan"]);
    let [n2, n3, n4, n5] = ["n2", "n3", "n4", "n5"].map(|name| start_lan_agent(dir, name, &n1.addr));
    dir.until("n3", |answer| count(answer, "alive") == 5);

    let unclear = dir.ask(&["members"]);
    let printed = String::from_utf8_lossy(&unclear.stderr).into_owned();
    assert!(unclear.status.code() == Some(2) && printed.contains("--node (n1, n2, n3, n4, n5)"), "{printed}");

    assert_eq!(dir.json("n1", &["tags", "set", "role=web"])["tags"]["role"], "web");
    dir.until("n5", |answer| answer["members"][0]["tags"]["role"] == "web");
    [n1, n2, n3, n4, n5]
}

/// Restarts one node, pauses another, kills a third, and asks why it died.
fn tuesday(dir: &TestDir, [n1, n2, _, n4, n5]: &mut [Agent; 5]) {
    assert!(n2.stop(Signal::SIGTERM));
    dir.until("n1", |answer| count(answer, "left") == 1);
    *n2 = start_lan_agent(dir, "n2", &n1.addr);
    dir.until("n1", |answer| count(answer, "alive") == 5);

    n5.process.signal(Signal::SIGSTOP);
    dir.until("n1", |answer| count(answer, "dead") == 1);
    n5.process.signal(Signal::SIGCONT);
    dir.until("n1", |answer| count(answer, "alive") == 5);

    assert!(!n4.stop(Signal::SIGKILL));
    dir.until("n1", |answer| count(answer, "dead") == 1);
    let why = dir.json("n1", &["why", "n4"]);
    let last = why["accusations"].as_array().unwrap().last().unwrap();
    assert_eq!(
        (&why["member"]["state"], &last["outcome"]["kind"]),
        (&"dead".into(), &"dead".into()),
        "{why}"
    );
    assert_eq!(why["seen_as"]["dead"].as_array().map_or(0, Vec::len), 4, "{why}");
    assert!(
        String::from_utf8(dir.ask(&["--node", "n1", "why", "n4"]).stdout).unwrap().contains("declared dead")
    );
}

/// Rotates the key, first while one node is dead and another is restarting.
fn wednesday(dir: &TestDir, [n1, n2, _, n4, n5]: &mut [Agent; 5]) {
    // The error names the nodes that would be locked out.
    let new = dir.file("new.key");
    assert!(n2.stop(Signal::SIGTERM));
    dir.until("n3", |answer| count(answer, "left") == 1);
    let rotated = dir.ask(&["--node", "n3", "keys", "rotate", &new]);
    let printed = String::from_utf8_lossy(&rotated.stderr).into_owned();
    assert!(
        rotated.status.code() == Some(1) && printed.contains("n4") && printed.contains("n2"),
        "{printed}"
    );

    *n2 = start_lan_agent(dir, "n2", &n1.addr);
    // Stale files from the killed agent do not prevent a restart.
    *n4 = start_lan_agent(dir, "n4", &n1.addr);
    dir.until("n3", |answer| count(answer, "alive") == 5);
    let rotated = dir.json("n3", &["keys", "rotate", &new]);
    assert_eq!((&rotated["done"], &rotated["acknowledged"]), (&true.into(), &5.into()), "{rotated}");
    let keys = dir.json("n1", &["keys", "list"]);
    assert_eq!((keys["keys"].as_array().unwrap().len(), &keys["keys"][0]["nodes"]), (1, &5.into()), "{keys}");

    // A restarted agent keeps the new key, although its command line names the old key.
    assert!(n5.stop(Signal::SIGTERM));
    *n5 = start_lan_agent(dir, "n5", &n1.addr);
    dir.until("n1", |answer| count(answer, "alive") == 5);
}

/// Changes the label, drains a node, follows a log, and diagnoses a node with an incomplete view.
fn thursday(dir: &TestDir, seed: &str) {
    assert_eq!(dir.json("n1", &["label", "shop"])["done"], true);
    assert_eq!(dir.json("n5", &["info"])["label"], "shop");
    assert_eq!(dir.json("n1", &["drain"])["drained"], true);
    dir.until("n2", |answer| answer["members"][0]["tags"]["drain"] == "true");

    let log = dir.log("n1");
    for order in ["tags set role=web", "label shop", "drain"] {
        assert!(log.contains(&format!("operator command: {order}\n")), "{order}: {log}");
    }
    let log = dir.log("n3");
    assert!(log.contains("failed: 0 of 5 nodes acknowledged; missing: n2, n4\n"), "{log}");
    let mut monitor =
        Process::spawn(dir.program().args(["--json", "--node", "n2", "monitor"]).stdout(Stdio::piped()));
    assert!(first_line(&mut monitor)["text"].as_str().unwrap().contains("INFO"));
    drop(monitor);

    // New nodes get the new key.
    std::fs::copy(dir.file("new.key"), dir.file("key")).unwrap();
    let settings = dir.file("n6.toml");
    let write = |zone: &str| {
        let text = format!(
            "label = \"shop\"\n[tags]\nzone = \"{zone}\"\n[cluster]\ncidrs_allowed = [\"127.0.0.1/32\"]\n"
        );
        std::fs::write(&settings, text).unwrap();
    };
    write("a");
    let n6 = Agent::start(dir, "n6", "127.0.0.1:0", &["--join", seed, "--config", &settings]);
    dir.until("n1", |answer| count(answer, "alive") == 6);

    // SIGHUP reloads the settings and keeps the tags set by commands.
    dir.json("n6", &["drain"]);
    write("b");
    n6.process.signal(Signal::SIGHUP);
    dir.until("n1", |answer| {
        answer["members"][5]["tags"] == serde_json::json!({ "drain": "true", "zone": "b" })
    });

    // The address of n7 is outside the range that n6 allows.
    let n7 = Agent::start(dir, "n7", "127.0.0.2:0", &["--join", seed, "--label", "shop"]);
    dir.until("n1", |answer| count(answer, "alive") == 7);
    wait_until(|| {
        let doctor = dir.ask(&["--json", "--node", "n1", "doctor"]);
        let doctor: Value = serde_json::from_slice(&doctor.stdout).unwrap();
        let is_expected = |finding: &Value| {
            finding["at"] == "n6" && finding["about"] == "views" && finding["text"] == "does not know n7"
        };
        let is_found = doctor["findings"].as_array().unwrap().iter().any(is_expected);
        (!is_found).then_some(doctor)
    });

    for (name, mut agent) in [("n6", n6), ("n7", n7)] {
        assert_eq!(dir.json(name, &["leave"])["announced"], true);
        assert!(agent.wait_for_exit());
    }
}

/// Loses power on all hosts, removes one host permanently, and shuts down.
fn friday(dir: &TestDir, agents: &mut [Agent; 5]) {
    dir.until("n1", |answer| count(answer, "alive") == 5 && count(answer, "left") == 2);
    for agent in agents.iter_mut() {
        assert!(!agent.stop(Signal::SIGKILL));
    }

    // No seeds are given.
    for (agent, name) in agents.iter_mut().zip(["n1", "n2", "n3", "n4", "n5"]) {
        *agent = Agent::start(dir, name, &agent.addr, &["--label", "shop"]);
    }
    dir.until("n1", |answer| count(answer, "alive") == 5);

    let [n1, n2, n3, n4, n5] = agents;
    assert!(!n3.stop(Signal::SIGKILL));
    dir.until("n1", |answer| count(answer, "dead") == 1);
    assert_eq!(dir.json("n1", &["force-leave", "n3"])["left"], "n3");
    dir.until("n2", |answer| answer["members"][2]["state"] == "left");

    assert_eq!(dir.json("n5", &["leave"])["announced"], true);
    assert!(n5.wait_for_exit());
    for agent in [n1, n2, n4] {
        assert!(agent.stop(Signal::SIGINT));
    }
    let rest: Vec<_> = std::fs::read_dir(Path::new(&dir.file("memberlist"))).unwrap().collect();
    assert_eq!(rest.len(), 1, "only the killed agent's socket should remain: {rest:?}");
}

#[test]
fn sighup_reloads_certificates_and_log_levels_and_logs_what_needs_a_restart() {
    let dir = TestDir::new();
    let until_log = |name: &str, wanted: &str| {
        wait_until(|| Some(dir.log(name)).filter(|log| !log.contains(wanted)));
    };
    let old = dir.certificate("old");
    std::fs::write(dir.file("authorities.pem"), &old).unwrap();
    let start = |name: &str, certificate: &str, join: &[&str]| {
        let settings = dir.settings(name, "", certificate, "");
        Agent::start(&dir, name, "127.0.0.1:0", &[&["--config", &settings], join].concat())
    };
    let n1 = start("n1", "old", &[]);
    let join = ["--join", &n1.addr];
    let n2 = start("n2", "old", &join);
    dir.until("n1", |answer| count(answer, "alive") == 2);

    // An invalid file leaves the settings unchanged.
    std::fs::write(dir.file("authorities.pem"), "nothing").unwrap();
    n1.process.signal(Signal::SIGHUP);
    until_log("n1", "reload failed, settings unchanged: ");
    until_log("n1", "[tls] authorities: ");
    // The existing nodes must trust the new certificate before any node uses it.
    let new = dir.certificate("new");
    std::fs::write(dir.file("authorities.pem"), format!("{old}{new}")).unwrap();
    dir.settings("n1", "log = \"trace\"\nplaintext = true", "old", "");
    for (agent, name) in [(&n1, "n1"), (&n2, "n2")] {
        agent.reload(&dir, name);
    }
    until_log("n1", "require a restart: plaintext");
    until_log("n1", "TRACE");
    assert!(!dir.log("n2").contains("TRACE") && !dir.log("n2").contains("restart"));
    let _n3 = start("n3", "new", &join);
    dir.until("n2", |answer| count(answer, "alive") == 3);

    // Changing the key file does not rotate the key. The log explains what to do.
    assert!(!dir.log("n2").contains("the key file has changed"));
    dir.make_key();
    n2.process.signal(Signal::SIGHUP);
    until_log("n2", "the key file has changed");
    n2.process.signal(Signal::SIGUSR1);
    until_log("n2", "memberlist_node_instances{node_state=\"alive\"} 3");
    dir.until("n2", |answer| count(answer, "alive") == 3);
}

#[test]
fn renewed_certificates_are_loaded_without_a_signal() {
    let dir = TestDir::new();
    let renew = || std::fs::write(dir.file("authorities.pem"), dir.certificate("own")).unwrap();
    // `doctor` exits with an error if it has findings, so `json` cannot be used.
    let findings = || {
        let answer: Value =
            serde_json::from_slice(&dir.ask(&["--json", "--node", "n1", "doctor"]).stdout).unwrap();
        answer["findings"].clone()
    };
    let start = |name: &str, join: &[&str]| {
        let settings = dir.settings(name, "", "own", "");
        Agent::start(&dir, name, "127.0.0.1:0", &[&["--config", &settings], join].concat())
    };
    let mut params = rcgen::CertificateParams::new(["shop.internal".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2001, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    let old = params.self_signed(&key).unwrap().pem();
    std::fs::write(dir.file("authorities.pem"), &old).unwrap();
    std::fs::write(dir.file("own.pem"), &old).unwrap();
    std::fs::write(dir.file("own.private"), key.serialize_pem()).unwrap();
    let n1 = start("n1", &[]);
    let found = findings();
    assert_eq!((&found[0]["about"], &found[1]), (&"certificate".into(), &Value::Null), "{found}");
    renew();
    // The old and new certificates do not trust each other, so joining proves that n1 has reloaded.
    let _n2 = start("n2", &["--join", &n1.addr]);
    dir.until("n2", |answer| count(answer, "alive") == 2);
    let found = findings();
    assert!(found.as_array().unwrap().iter().all(|found| found["about"] != "certificate"), "{found}");
}

#[test]
fn running_cluster_changes_to_tls_in_three_steps() {
    let dir = TestDir::new();
    std::fs::write(dir.file("authorities.pem"), dir.certificate("own")).unwrap();
    let settings = |name: &str, step: &str| dir.settings(name, "", "own", &format!("use = {step:?}"));
    let both = || {
        for name in ["n1", "n2"] {
            dir.until(name, |answer| count(answer, "alive") == 2);
        }
    };
    let n1 = Agent::start(&dir, "n1", "127.0.0.1:0", &[]);
    let join = n1.addr.clone();
    let n2 = Agent::start(&dir, "n2", "127.0.0.1:0", &["--join", &join]);
    both();
    let others = [n2.addr.clone(), n1.addr.clone()];
    let agents: Vec<_> = [("n1", n1), ("n2", n2)]
        .into_iter()
        .zip(&others)
        .map(|((name, mut agent), other)| {
            assert!(agent.stop(Signal::SIGTERM));
            let config = settings(name, "heard");
            let agent = Agent::start(&dir, name, &agent.addr, &["--config", &config, "--join", other]);
            both();
            agent
        })
        .collect();
    let _plain = Agent::start(&dir, "plain", "127.0.0.1:0", &[]);
    let joins = || dir.ask(&["--node", "plain", "join", &join]).status.success();
    assert!(joins());
    for step in ["spoken", "required"] {
        for (name, agent) in ["n1", "n2"].iter().zip(&agents) {
            settings(name, step);
            agent.reload(&dir, name);
        }
        assert_eq!(joins(), step == "spoken", "only the last step rejects nodes without certificates");
    }
}

#[test]
fn agent_recreates_its_deleted_socket_directory() {
    let dir = TestDir::new();
    let mut agent = Agent::start(&dir, "n1", "127.0.0.1:0", &[]);
    for _ in 0..2 {
        std::fs::remove_dir_all(dir.file("memberlist")).unwrap();
        assert_eq!(dir.ask(&["members"]).status.code(), Some(3));
        wait_until(|| Some(dir.ask(&["--node", "n1", "members"])).filter(|answer| !answer.status.success()));
    }
    assert!(agent.stop(Signal::SIGTERM));
    assert!(!Path::new(&dir.file("memberlist/n1.sock")).exists());
}

#[test]
fn agent_with_any_name_exits_in_time_despite_open_streams() {
    let dir = TestDir::new();
    let mut agents = ["Jürgen Müller", "b"].map(|name| Agent::start(&dir, name, "127.0.0.1:0", &[]));
    let printed = String::from_utf8(dir.ask(&["info"]).stderr).unwrap();
    assert!(printed.contains("--node (\"Jürgen Müller\", b)"), "{printed}");
    // A flag takes precedence over any environment variable.
    let mut asked = dir.program();
    asked.env("MEMBERLIST_URL", "http://127.0.0.1:1").args(["--node", "Jürgen Müller", "info"]);
    assert!(asked.output().unwrap().status.success());
    assert_eq!(
        dir.ask(&["--node", "b", "agent"]).status.code(),
        Some(2),
        "`agent` accepts --name, not --node"
    );

    let followers = [&["monitor"][..], &["events"], &["members", "--watch"]].map(|command| {
        let mut follower = dir.program();
        follower.args(["--json", "--node", "b"]).args(command).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut follower = Process::spawn(&mut follower);
        let mut lines = follower.lines();
        assert!(lines.next().is_some());
        // Keep the pipe open, because the command exits when its output is closed.
        (follower, lines)
    });
    let begin = Instant::now();
    assert!(agents[1].stop(Signal::SIGTERM));
    // The systemd unit and the manifests allow 15 seconds.
    assert!(begin.elapsed() < Duration::from_secs(15), "{:?}", begin.elapsed());
    for (mut follower, _lines) in followers {
        assert!(!follower.wait().unwrap().success());
    }
}

#[test]
fn tags_set_by_commands_survive_a_reload_and_a_restart() {
    let dir = TestDir::new();
    let settings = dir.file("a.toml");
    let write = |tags: &str| std::fs::write(&settings, format!("[tags]\n{tags}\n")).unwrap();
    let start = || Agent::start(&dir, "a", "127.0.0.1:0", &["--config", &settings]);
    let tags = || dir.json("a", &["info"])["tags"].clone();

    write("role = \"web\"\nzone = \"x\"");
    let mut agent = start();
    dir.json("a", &["tags", "set", "role=db", "extra=1"]);
    dir.json("a", &["tags", "delete", "zone"]);
    dir.json("a", &["drain"]);
    let set = json!({ "role": "db", "extra": "1", "drain": "true" });
    agent.reload(&dir, "a");
    assert_eq!(tags(), set);
    assert!(agent.stop(Signal::SIGTERM));
    agent = start();
    assert_eq!(tags(), set);
    // The change also survives a crash.
    dir.json("a", &["tags", "delete", "extra"]);
    let kept = || std::fs::read_to_string(dir.file("a.members.tags")).unwrap();
    wait_until(|| Some(kept()).filter(|tags| tags.contains("extra")));
    assert!(!agent.stop(Signal::SIGKILL));
    agent = start();
    assert_eq!(tags(), json!({ "role": "db", "drain": "true" }));

    // A change in the settings applies both on reload and on restart.
    write("role = \"api\"\nzone = \"x\"");
    agent.reload(&dir, "a");
    assert_eq!(tags(), json!({ "role": "api", "drain": "true" }));
    assert!(agent.stop(Signal::SIGTERM));
    write("role = \"api\"\nzone = \"y\"");
    agent = start();
    assert_eq!(tags(), json!({ "role": "api", "zone": "y", "drain": "true" }));
    dir.json("a", &["drain", "--off"]);
    assert!(agent.stop(Signal::SIGTERM));
    agent = start();
    assert_eq!(tags(), json!({ "role": "api", "zone": "y" }));

    // The agent starts even if the tags file is corrupt.
    dir.json("a", &["drain"]);
    assert!(agent.stop(Signal::SIGTERM));
    std::fs::write(dir.file("a.members.tags"), "node = ").unwrap();
    agent = start();
    assert_eq!(tags(), json!({ "role": "api", "zone": "y" }));
    assert!(dir.log("a").contains("cannot restore the tags set by commands"));
    drop(agent);
}
