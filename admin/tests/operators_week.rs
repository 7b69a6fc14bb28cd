//! The tasks of an operator's week with five agents on loopback, each done by a command.

use std::fmt::Debug;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// The time limit for each expected change.
const PATIENCE: Duration = Duration::from_secs(60);

/// A folder for the sockets and files of one test.
struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Self {
        let path = std::env::temp_dir().join(format!("memberlist-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        let folder = Self(path);
        folder.make_key();
        folder
    }

    /// Makes a new key for the agents.
    fn make_key(&self) {
        let _ = std::fs::remove_file(self.file("key"));
        assert!(self.ask(&["keygen", &self.file("key")]).status.success());
    }

    /// The log of an agent.
    fn log(&self, name: &str) -> String {
        std::fs::read_to_string(self.file(&format!("{name}.log"))).unwrap()
    }

    fn file(&self, name: &str) -> String {
        self.0.join(name).to_str().unwrap().to_owned()
    }

    /// The program, without the variables of this test's environment.
    fn program(&self) -> Command {
        let mut program = Command::new(env!("CARGO_BIN_EXE_memberlist"));
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("MEMBERLIST_"))
        {
            program.env_remove(name);
        }
        program.env("XDG_RUNTIME_DIR", &self.0);
        program
    }

    fn ask(&self, args: &[&str]) -> Output {
        self.program().args(args).output().unwrap()
    }

    /// The JSON output of a command that succeeds.
    fn json(&self, node: &str, args: &[&str]) -> Value {
        let output = self.ask(&[&["--json", "--node", node], args].concat());
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Makes a self-signed certificate.
    fn certificate(&self, name: &str) -> String {
        let made = rcgen::generate_simple_self_signed(["shop.internal".to_owned()]).unwrap();
        std::fs::write(self.file(&format!("{name}.pem")), made.cert.pem()).unwrap();
        std::fs::write(self.file(&format!("{name}.private")), made.signing_key.serialize_pem()).unwrap();
        made.cert.pem()
    }

    /// Writes the settings of an agent with that certificate.
    fn settings(&self, name: &str, first: &str, certificate: &str, last: &str) -> String {
        let text = format!(
            "{first}\n[tls]\nname = \"shop.internal\"\ncertificates = {:?}\nkey = {:?}\nauthorities = {:?}\n{last}\n",
            self.file(&format!("{certificate}.pem")),
            self.file(&format!("{certificate}.private")),
            self.file("authorities.pem")
        );
        let path = self.file(&format!("{name}.toml"));
        std::fs::write(&path, text).unwrap();
        path
    }

    /// Waits until the members that a node sees are as wanted.
    fn until(&self, node: &str, wanted: impl Fn(&Value) -> bool) {
        wait_until(|| Some(self.json(node, &["members"])).filter(|answer| !wanted(answer)));
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Waits until `missing` returns nothing any more.
fn wait_until<T: Debug>(missing: impl Fn() -> Option<T>) {
    let begin = Instant::now();
    while let Some(missing) = missing() {
        assert!(begin.elapsed() < PATIENCE, "{missing:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn count(answer: &Value, state: &str) -> usize {
    answer["members"].as_array().unwrap().iter().filter(|member| member["state"] == state).count()
}

/// The first line that a program prints, as JSON. The other lines are not read.
fn first_line(process: &mut Child) -> Value {
    let mut line = String::new();
    BufReader::new(process.stdout.take().unwrap()).read_line(&mut line).unwrap();
    serde_json::from_str(&line).unwrap()
}

/// A running agent, which is killed if the test fails.
struct Agent {
    process: Child,
    addr: String,
}

impl Agent {
    /// Starts an agent that finds the others by its rejoin file, or by a member.
    fn start(folder: &Folder, name: &str, bind: &str, more: &[&str]) -> Self {
        let mut program = folder.program();
        program.args(["--json", "agent", "--name", name, "--bind", bind, "--preset", "local"]);
        program.args([
            "--key-file",
            &folder.file("key"),
            "--keyring-file",
            &folder.file(&format!("{name}.keys")),
        ]);
        program.args(["--rejoin-file", &folder.file(&format!("{name}.members"))]).args(more);
        let log = File::create(folder.file(&format!("{name}.log"))).unwrap();
        let mut process = program.stdout(Stdio::piped()).stderr(log).spawn().unwrap();
        let started = first_line(&mut process);
        Self { process, addr: started["addr"].as_str().unwrap().to_owned() }
    }

    fn signal(&self, signal: &str) {
        assert!(
            Command::new("kill").args([signal, &self.process.id().to_string()]).status().unwrap().success()
        );
    }

    /// Sends a signal that ends the agent. Returns whether it ended well.
    fn end(&mut self, signal: &str) -> bool {
        self.signal(signal);
        self.ended()
    }

    /// Has the agent read its settings again, and waits until it has.
    fn reload(&self, folder: &Folder, name: &str) {
        let reloads = || folder.log(name).matches("the settings are reloaded").count();
        let before = reloads();
        self.signal("-HUP");
        wait_until(|| (reloads() == before).then(|| folder.log(name)));
    }

    /// Waits for its end. Returns whether it ended well.
    fn ended(&mut self) -> bool {
        self.process.wait().unwrap().success()
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn commands_do_each_task_of_an_operators_week() {
    let folder = Folder::new("week");
    let nobody = folder.ask(&["members"]);
    assert_eq!(nobody.status.code(), Some(3), "no node runs yet");

    let start = |name: &str, join: &str| Agent::start(&folder, name, "127.0.0.1:0", &["--join", join]);

    // Monday: a cluster.
    let mut n1 = Agent::start(&folder, "n1", "127.0.0.1:0", &[]);
    let join = n1.addr.clone();
    let [mut n2, mut n3, mut n4, mut n5] = ["n2", "n3", "n4", "n5"].map(|name| start(name, &join));
    folder.until("n3", |answer| count(answer, "alive") == 5);
    let unclear = folder.ask(&["members"]);
    let said = String::from_utf8_lossy(&unclear.stderr).into_owned();
    assert!(unclear.status.code() == Some(2) && said.contains("--node (n1, n2, n3, n4, n5)"), "{said}");
    assert_eq!(folder.json("n1", &["tags", "set", "role=web"])["tags"]["role"], "web");
    folder.until("n5", |answer| answer["members"][0]["tags"]["role"] == "web");

    // Tuesday: one is restarted, one is stopped for a while, one is killed, and somebody asks why.
    assert!(n2.end("-TERM"));
    folder.until("n1", |answer| count(answer, "left") == 1);
    n2 = start("n2", &join);
    folder.until("n1", |answer| count(answer, "alive") == 5);
    n5.signal("-STOP");
    folder.until("n1", |answer| count(answer, "dead") == 1);
    n5.signal("-CONT");
    folder.until("n1", |answer| count(answer, "alive") == 5);
    assert!(!n4.end("-KILL"));
    folder.until("n1", |answer| count(answer, "dead") == 1);
    let why = folder.json("n1", &["why", "n4"]);
    let last = why["accusations"].as_array().unwrap().last().unwrap();
    assert_eq!(
        (&why["member"]["state"], &last["outcome"]["kind"]),
        (&"dead".into(), &"dead".into()),
        "{why}"
    );
    assert_eq!(why["seen_as"]["dead"].as_array().map_or(0, Vec::len), 4, "{why}");
    assert!(
        String::from_utf8(folder.ask(&["--node", "n1", "why", "n4"]).stdout)
            .unwrap()
            .contains("declared dead")
    );

    // Wednesday: another key, while one is down and one is restarted. Nodes that would be locked
    // out are named.
    let new = folder.file("new.key");
    assert!(n2.end("-TERM"));
    folder.until("n3", |answer| count(answer, "left") == 1);
    let rotated = folder.ask(&["--node", "n3", "keys", "rotate", &new]);
    let said = String::from_utf8_lossy(&rotated.stderr).into_owned();
    assert!(rotated.status.code() == Some(1) && said.contains("n4") && said.contains("n2"), "{said}");
    n2 = start("n2", &join);
    // The files that a killed agent has left do not matter.
    n4 = start("n4", &join);
    folder.until("n3", |answer| count(answer, "alive") == 5);
    let rotated = folder.json("n3", &["keys", "rotate", &new]);
    assert_eq!((&rotated["done"], &rotated["acknowledged"]), (&true.into(), &5.into()), "{rotated}");
    let keys = folder.json("n1", &["keys", "list"]);
    assert_eq!((keys["keys"].as_array().unwrap().len(), &keys["keys"][0]["nodes"]), (1, &5.into()), "{keys}");
    // A restarted agent has kept the new key, whatever its command line says.
    assert!(n5.end("-TERM"));
    n5 = start("n5", &join);
    folder.until("n1", |answer| count(answer, "alive") == 5);

    // Thursday: another label, a node without work, the log of a running node, and one that does
    // not see all.
    assert_eq!(folder.json("n1", &["label", "shop"])["done"], true);
    assert_eq!(folder.json("n5", &["info"])["label"], "shop");
    assert_eq!(folder.json("n1", &["drain"])["drained"], true);
    folder.until("n2", |answer| answer["members"][0]["tags"]["drain"] == "true");
    let log = folder.log("n1");
    for order in ["tags set role=web", "label shop", "drain"] {
        assert!(log.contains(&format!("ordered by an operator: {order}\n")), "{order}: {log}");
    }
    let log = folder.log("n3");
    assert!(log.contains("not done: 0 of 5 nodes follow; not n2, n4\n"), "{log}");
    let mut monitor = folder.program();
    let mut monitor =
        monitor.args(["--json", "--node", "n2", "monitor"]).stdout(Stdio::piped()).spawn().unwrap();
    assert!(first_line(&mut monitor)["text"].as_str().unwrap().contains("INFO"));
    let _ = (monitor.kill(), monitor.wait());
    // New nodes get the new key.
    std::fs::copy(&new, folder.file("key")).unwrap();
    let settings = folder.file("n6.toml");
    let write = |zone: &str| {
        let text = format!(
            "label = \"shop\"\n[tags]\nzone = \"{zone}\"\n[cluster]\ncidrs_allowed = [\"127.0.0.1/32\"]\n"
        );
        std::fs::write(&settings, text).unwrap();
    };
    write("a");
    let n6 = Agent::start(&folder, "n6", "127.0.0.1:0", &["--join", &join, "--config", &settings]);
    folder.until("n1", |answer| count(answer, "alive") == 6);
    // SIGHUP reloads the settings, and leaves the tags that commands have set.
    folder.json("n6", &["drain"]);
    write("b");
    n6.signal("-HUP");
    folder.until("n1", |answer| {
        answer["members"][5]["tags"] == serde_json::json!({ "drain": "true", "zone": "b" })
    });
    let n7 = Agent::start(&folder, "n7", "127.0.0.2:0", &["--join", &join, "--label", "shop"]);
    folder.until("n1", |answer| count(answer, "alive") == 7);
    wait_until(|| {
        let doctor = folder.ask(&["--json", "--node", "n1", "doctor"]);
        let doctor: Value = serde_json::from_slice(&doctor.stdout).unwrap();
        let is_it = |one: &Value| {
            one["at"] == "n6" && one["about"] == "views" && one["text"] == "n7 is not known there"
        };
        let is_found = doctor["findings"].as_array().unwrap().iter().any(is_it);
        (!is_found).then_some(doctor)
    });
    for (name, mut agent) in [("n6", n6), ("n7", n7)] {
        assert_eq!(folder.json(name, &["leave"])["announced"], true);
        assert!(agent.ended());
    }

    // Friday: a power cut of all, a host that is gone for good, and all go home.
    folder.until("n1", |answer| count(answer, "alive") == 5 && count(answer, "left") == 2);
    let all = [("n1", &mut n1), ("n2", &mut n2), ("n3", &mut n3), ("n4", &mut n4), ("n5", &mut n5)];
    let mut places = Vec::new();
    for (name, agent) in all {
        assert!(!agent.end("-KILL"));
        places.push((name, agent.addr.clone()));
    }
    // No seeds are given.
    let again = places.iter().map(|(name, addr)| Agent::start(&folder, name, addr, &["--label", "shop"]));
    let mut again: Vec<_> = again.collect();
    folder.until("n1", |answer| count(answer, "alive") == 5);
    assert!(!again[2].end("-KILL"));
    folder.until("n1", |answer| count(answer, "dead") == 1);
    assert_eq!(folder.json("n1", &["force-leave", "n3"])["left"], "n3");
    folder.until("n2", |answer| answer["members"][2]["state"] == "left");
    assert_eq!(folder.json("n5", &["leave"])["announced"], true);
    assert!(again[4].ended());
    for at in [0, 1, 3] {
        assert!(again[at].end("-INT"));
    }
    let rest: Vec<_> = std::fs::read_dir(Path::new(&folder.file("memberlist"))).unwrap().collect();
    assert_eq!(rest.len(), 1, "the socket of the one that was killed: {rest:?}");
}

#[test]
fn sighup_reloads_certificates_and_log_levels_and_names_the_rest() {
    let folder = Folder::new("reload");
    let until_log = |name: &str, wanted: &str| {
        wait_until(|| Some(folder.log(name)).filter(|log| !log.contains(wanted)));
    };
    let old = folder.certificate("old");
    std::fs::write(folder.file("authorities.pem"), &old).unwrap();
    let start = |name: &str, certificate: &str, join: &[&str]| {
        let settings = folder.settings(name, "", certificate, "");
        Agent::start(&folder, name, "127.0.0.1:0", &[&["--config", &settings], join].concat())
    };
    let n1 = start("n1", "old", &[]);
    let join = ["--join", &n1.addr];
    let n2 = start("n2", "old", &join);
    folder.until("n1", |answer| count(answer, "alive") == 2);

    // Files that cannot be read change nothing.
    std::fs::write(folder.file("authorities.pem"), "nothing").unwrap();
    n1.signal("-HUP");
    until_log("n1", "nothing is reloaded: ");
    until_log("n1", "[tls] authorities: ");
    // The others trust the new certificate before the first node uses it.
    let new = folder.certificate("new");
    std::fs::write(folder.file("authorities.pem"), format!("{old}{new}")).unwrap();
    folder.settings("n1", "log = \"trace\"\nplaintext = true", "old", "");
    for (agent, name) in [(&n1, "n1"), (&n2, "n2")] {
        agent.reload(&folder, name);
    }
    until_log("n1", "take a restart: plaintext");
    until_log("n1", "TRACE");
    assert!(!folder.log("n2").contains("TRACE") && !folder.log("n2").contains("restart"));
    let _n3 = start("n3", "new", &join);
    folder.until("n2", |answer| count(answer, "alive") == 3);

    // A changed key file does not rotate the key: the log says what to do.
    assert!(!folder.log("n2").contains("the key file has changed"));
    folder.make_key();
    n2.signal("-HUP");
    until_log("n2", "the key file has changed");
    n2.signal("-USR1");
    until_log("n2", "memberlist_node_instances{node_state=\"alive\"} 3");
    folder.until("n2", |answer| count(answer, "alive") == 3);
}

#[test]
fn certificates_that_are_renewed_on_the_disk_are_used_without_a_signal() {
    let folder = Folder::new("renewed");
    let renew = || std::fs::write(folder.file("authorities.pem"), folder.certificate("own")).unwrap();
    // With findings the command fails.
    let findings = || {
        let answer: Value =
            serde_json::from_slice(&folder.ask(&["--json", "--node", "n1", "doctor"]).stdout).unwrap();
        answer["findings"].clone()
    };
    let start = |name: &str, join: &[&str]| {
        let settings = folder.settings(name, "", "own", "");
        Agent::start(&folder, name, "127.0.0.1:0", &[&["--config", &settings], join].concat())
    };
    let mut params = rcgen::CertificateParams::new(["shop.internal".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2001, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    let old = params.self_signed(&key).unwrap().pem();
    std::fs::write(folder.file("authorities.pem"), &old).unwrap();
    std::fs::write(folder.file("own.pem"), &old).unwrap();
    std::fs::write(folder.file("own.private"), key.serialize_pem()).unwrap();
    let n1 = start("n1", &[]);
    let found = findings();
    assert_eq!((&found[0]["about"], &found[1]), (&"certificate".into(), &Value::Null), "{found}");
    renew();
    // Nodes with one of the two certificates do not accept the other one.
    let _n2 = start("n2", &["--join", &n1.addr]);
    folder.until("n2", |answer| count(answer, "alive") == 2);
    let found = findings();
    assert!(found.as_array().unwrap().iter().all(|found| found["about"] != "certificate"), "{found}");
}

#[test]
fn running_cluster_changes_to_tls_in_three_steps() {
    let folder = Folder::new("steps");
    std::fs::write(folder.file("authorities.pem"), folder.certificate("own")).unwrap();
    let settings = |name: &str, step: &str| folder.settings(name, "", "own", &format!("use = {step:?}"));
    let both = || {
        for name in ["n1", "n2"] {
            folder.until(name, |answer| count(answer, "alive") == 2);
        }
    };
    let n1 = Agent::start(&folder, "n1", "127.0.0.1:0", &[]);
    let join = n1.addr.clone();
    let n2 = Agent::start(&folder, "n2", "127.0.0.1:0", &["--join", &join]);
    both();
    let others = [n2.addr.clone(), n1.addr.clone()];
    let agents: Vec<_> = [("n1", n1), ("n2", n2)]
        .into_iter()
        .zip(&others)
        .map(|((name, mut agent), other)| {
            assert!(agent.end("-TERM"));
            let config = settings(name, "heard");
            let agent = Agent::start(&folder, name, &agent.addr, &["--config", &config, "--join", other]);
            both();
            agent
        })
        .collect();
    let _plain = Agent::start(&folder, "plain", "127.0.0.1:0", &[]);
    let joins = || folder.ask(&["--node", "plain", "join", &join]).status.success();
    assert!(joins());
    for step in ["spoken", "required"] {
        for (name, agent) in ["n1", "n2"].iter().zip(&agents) {
            settings(name, step);
            agent.reload(&folder, name);
        }
        assert_eq!(joins(), step == "spoken", "certificates keep others out at the last step");
    }
}

#[test]
fn agent_is_found_again_after_its_socket_folder_was_removed() {
    let folder = Folder::new("cleaned");
    let mut agent = Agent::start(&folder, "n1", "127.0.0.1:0", &[]);
    for _ in 0..2 {
        std::fs::remove_dir_all(folder.file("memberlist")).unwrap();
        assert_eq!(folder.ask(&["members"]).status.code(), Some(3));
        wait_until(|| {
            Some(folder.ask(&["--node", "n1", "members"])).filter(|answer| !answer.status.success())
        });
    }
    assert!(agent.end("-TERM"));
    assert!(!Path::new(&folder.file("memberlist/n1.sock")).exists());
}

#[test]
fn agent_ends_in_time_while_commands_follow_it_and_may_have_any_name() {
    let folder = Folder::new("end");
    let mut agents = ["Jürgen Müller", "b"].map(|name| Agent::start(&folder, name, "127.0.0.1:0", &[]));
    let said = String::from_utf8(folder.ask(&["info"]).stderr).unwrap();
    assert!(said.contains("--node (\"Jürgen Müller\", b)"), "{said}");
    // An option goes before any variable.
    let mut asked = folder.program();
    asked.env("MEMBERLIST_URL", "http://127.0.0.1:1").args(["--node", "Jürgen Müller", "info"]);
    assert!(asked.output().unwrap().status.success());
    assert_eq!(folder.ask(&["--node", "b", "agent"]).status.code(), Some(2), "an agent has --name");

    let followers = [&["monitor"][..], &["events"], &["members", "--watch"]].map(|command| {
        let mut follower = folder.program();
        follower.args(["--json", "--node", "b"]).args(command).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut follower = follower.spawn().unwrap();
        let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
        assert!(lines.next().unwrap().is_ok());
        // Without a reader the command would end by itself.
        (follower, lines)
    });
    let begin = Instant::now();
    assert!(agents[1].end("-TERM"));
    // The unit and the manifests allow this much time.
    assert!(begin.elapsed() < Duration::from_secs(15), "{:?}", begin.elapsed());
    for (mut follower, _lines) in followers {
        assert!(!follower.wait().unwrap().success());
    }
}

#[test]
fn tags_set_by_commands_outlast_a_reload_and_a_restart() {
    let folder = Folder::new("tags");
    let settings = folder.file("a.toml");
    let write = |tags: &str| std::fs::write(&settings, format!("[tags]\n{tags}\n")).unwrap();
    let start = || Agent::start(&folder, "a", "127.0.0.1:0", &["--config", &settings]);
    let tags = || folder.json("a", &["info"])["tags"].clone();

    write("role = \"web\"\nzone = \"x\"");
    let mut agent = start();
    folder.json("a", &["tags", "set", "role=db", "extra=1"]);
    folder.json("a", &["tags", "delete", "zone"]);
    folder.json("a", &["drain"]);
    let set = json!({ "role": "db", "extra": "1", "drain": "true" });
    agent.reload(&folder, "a");
    assert_eq!(tags(), set);
    assert!(agent.end("-TERM"));
    agent = start();
    assert_eq!(tags(), set);
    // A power cut does not undo it either.
    folder.json("a", &["tags", "delete", "extra"]);
    let kept = || std::fs::read_to_string(folder.file("a.members.tags")).unwrap();
    wait_until(|| Some(kept()).filter(|tags| tags.contains("extra")));
    assert!(!agent.end("-KILL"));
    agent = start();
    assert_eq!(tags(), json!({ "role": "db", "drain": "true" }));

    // A change in the settings counts, whether the agent runs or not.
    write("role = \"api\"\nzone = \"x\"");
    agent.reload(&folder, "a");
    assert_eq!(tags(), json!({ "role": "api", "drain": "true" }));
    assert!(agent.end("-TERM"));
    write("role = \"api\"\nzone = \"y\"");
    agent = start();
    assert_eq!(tags(), json!({ "role": "api", "zone": "y", "drain": "true" }));
    folder.json("a", &["drain", "--off"]);
    assert!(agent.end("-TERM"));
    agent = start();
    assert_eq!(tags(), json!({ "role": "api", "zone": "y" }));

    // An agent starts with a damaged file, too.
    folder.json("a", &["drain"]);
    assert!(agent.end("-TERM"));
    std::fs::write(folder.file("a.members.tags"), "node = ").unwrap();
    agent = start();
    assert_eq!(tags(), json!({ "role": "api", "zone": "y" }));
    assert!(folder.log("a").contains("the tags that commands have set are lost"));
    drop(agent);
}
