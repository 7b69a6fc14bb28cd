//! Runs the interactive examples as processes and checks their output.

use std::{
    io::Write,
    process::{Command, ExitStatus, Stdio},
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    thread,
    time::{Duration, Instant, SystemTime},
};

use memberlist_tests::http::http;
use memberlist_tests::process::Process;
use memberlist_tests::programs::{self, Executable};
use memberlist_tests::tools;
use nix::sys::signal::Signal;

/// Timeout for a process to start, a message to arrive or a crash to be detected.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Delay before a possibly lost broadcast is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A running example process.
struct Program {
    name: String,
    process: Process,
    lines: Receiver<String>,
    read: Vec<String>,
    /// The node's address.
    addr: String,
}

impl Program {
    /// Starts a node, and waits for the line with its address.
    fn start(program: &Executable, name: &str, seed: Option<&str>, more: &[&str]) -> Self {
        let mut command = program.command();
        command.args(["--name", name, "--bind", "127.0.0.1:0"]).args(more);
        if let Some(seed) = seed {
            command.args(["--join", seed]);
        }
        let (sender, lines) = mpsc::channel();
        let process = Process::reading(&mut command, move |line| sender.send(line).is_ok());
        let (read, addr) = Default::default();
        let mut started = Self { name: name.into(), process, lines, read, addr };
        let line = started.wait("listens on");
        started.addr = line.split_whitespace().nth(3).unwrap().into();
        started
    }

    /// Waits for a line with this text, after the lines that were waited for before.
    fn wait(&mut self, wanted: &str) -> String {
        self.wait_for(wanted, WAIT_TIMEOUT).unwrap_or_else(|why| {
            panic!("{} did not print {wanted:?} ({why}); output:\n{}", self.name, self.read.join("\n"))
        })
    }

    /// Like `wait`, but also accepts a line that was read earlier.
    fn wait_anywhere(&mut self, wanted: &str) {
        if !self.read.iter().any(|line| line.contains(wanted)) {
            self.wait(wanted);
        }
    }

    fn wait_for(&mut self, wanted: &str, within: Duration) -> Result<String, RecvTimeoutError> {
        let deadline = Instant::now() + within;
        loop {
            let line = self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now()))?;
            self.read.push(line.clone());
            if line.contains(wanted) {
                return Ok(line);
            }
        }
    }

    fn type_in(&mut self, line: &str) {
        writeln!(self.process.input(), "{line}").unwrap();
    }

    /// Waits for the process to exit.
    fn end(&mut self) -> ExitStatus {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(status) = self.process.try_wait().unwrap() {
                return status;
            }
            thread::sleep(Duration::from_millis(20));
        }
        panic!("{} did not exit; output:\n{}", self.name, self.read.join("\n"));
    }
}

/// Repeats a line until another process prints it, because a broadcast may be lost.
fn send_until_received(from: &mut Program, line: &str, to: &mut Program, wanted: &str) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        from.type_in(line);
        match to.wait_for(wanted, RETRY_INTERVAL) {
            Ok(_) => return,
            Err(why) => assert!(Instant::now() < deadline, "{} did not receive {line:?}: {why}", to.name),
        }
    }
}

#[test]
fn chat_example_delivers_messages_and_shows_joins_and_leaves() {
    let program = Executable::from(programs::example("chat"));
    let key = ["--key", "000102030405060708090a0b0c0d0e0f"];
    let mut ann = Program::start(&program, "ann", None, &key);
    let seed = ann.addr.clone();
    let mut bob = Program::start(&program, "bob", Some(&seed), &key);
    ann.wait("* bob joined at ");
    bob.wait("* ann joined at ");

    send_until_received(&mut ann, "good morning", &mut bob, "ann: good morning");
    send_until_received(&mut bob, "\x1b[31mgood morning", &mut ann, "bob: \u{fffd}[31mgood morning");
    bob.type_in("/tell ann between us");
    bob.wait("* ann has it");
    ann.wait("bob tells you: between us");
    ann.type_in("/tell carol are you there?");
    ann.wait("* \"carol\" is not here");
    ann.type_in("/who");
    ann.wait(&format!("* ann {seed}: you"));
    ann.wait(&format!("* bob {}", bob.addr));

    // A message sent immediately before quitting is delivered.
    bob.type_in("good night");
    bob.type_in("/quit");
    assert!(bob.end().success());
    ann.wait("* bob left");
    ann.wait_anywhere("bob: good night");

    let mut carol = Program::start(&program, "carol", Some(&seed), &key);
    ann.wait("* carol joined at ");
    // A node without the key cannot join.
    let stranger = program
        .command()
        .args(["--name", "eve", "--bind", "127.0.0.1:0", "--join", &seed])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert!(!stranger.status.success(), "{stranger:?}");
    carol.process.kill().unwrap();
    carol.process.wait().unwrap();
    ann.type_in("/tell carol hello?");
    ann.wait("* carol is dead");
    ann.wait_anywhere("* to carol: ");
    // Closing standard input makes the node leave.
    ann.process.stdin = None;
    assert!(ann.end().success());
    assert!(!ann.read.iter().any(|line| line.contains("eve")), "{:?}", ann.read);
}

#[test]
fn rooms_example_delivers_messages_within_a_room() {
    let program = Executable::from(programs::example("rooms"));
    let mut ann = Program::start(&program, "ann", None, &[]);
    ann.wait("* ann is here");
    let mut bob = Program::start(&program, "bob", Some(&ann.addr.clone()), &[]);
    ann.wait("* bob is here");
    ann.type_in("good morning");
    bob.wait("ann: good morning");
    bob.type_in("/join garden");
    ann.wait("* bob is gone: Stopped");
    ann.type_in("/join garden");
    bob.wait("* ann is here");
    ann.type_in("is anybody here?");
    bob.wait("ann: is anybody here?");
    bob.type_in("/who");
    bob.wait("* bob on bob");
    bob.type_in("/join lobby");
    bob.wait("earlier, ann: good morning");
    ann.wait("* bob is gone: Stopped");
    bob.type_in("/join garden");
    ann.wait("* bob is here");
    bob.process.kill().unwrap();
    ann.wait("* bob is gone: NodeDead");
    ann.type_in("/quit");
    assert!(ann.end().success());
}

#[test]
fn work_example_does_the_work_of_a_killed_worker_elsewhere() {
    let program = Executable::from(programs::example("work"));
    let mut first = Program::start(&program, "first", None, &[]);
    let seed = first.addr.clone();
    let mut second = Program::start(&program, "second", Some(&seed), &[]);
    let mut third = Program::start(&program, "third", Some(&seed), &["--jobs", "200"]);
    third.wait("says second");
    second.process.kill().unwrap();
    assert!(third.end().success());
    while third.lines.recv().map(|line| third.read.push(line)).is_ok() {}
    let done = |n: u32| third.read.iter().filter(|line| line.starts_with(&format!("{n}! "))).count();
    assert!((1..=200).all(|n| done(n) == 1), "{:#?}", third.read);
    first.process.signal(Signal::SIGTERM);
    assert!(first.end().success());
}

/// Requests an item until the response has the expected value and source. Retries are needed because the
/// first request to a peer may time out.
fn wait_for_item(addr: &str, key: &str, value: &str, from: &str) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let (head, body) = http(addr, "GET", &format!("/item/{key}"), "");
        if head.starts_with("http/1.1 200") && head.contains(&format!("x-cache: {from}")) && body == value {
            return;
        }
        assert!(Instant::now() < deadline, "{addr} {key}: expected {value:?} from {from:?}: {head}\n{body}");
        thread::sleep(Duration::from_millis(50));
    }
}

fn put_item(addr: &str, key: &str, value: &str) {
    let (head, _) = http(addr, "PUT", &format!("/item/{key}"), value);
    assert!(head.starts_with("http/1.1 204"), "{head}");
}

/// Returns the names of the peers that a cache lists.
fn peers(addr: &str) -> Vec<String> {
    let (head, body) = http(addr, "GET", "/peers", "");
    assert!(head.starts_with("http/1.1 200"), "{head}");
    let peers: Vec<serde_json::Value> = serde_json::from_str(&body).unwrap();
    peers.iter().map(|peer| peer["name"].as_str().unwrap().to_owned()).collect()
}

fn wait_for_peers(addr: &str, expected: &[&str]) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while peers(addr) != expected {
        assert!(Instant::now() < deadline, "{:?}", peers(addr));
        thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn cache_example_queries_peers_on_a_miss_and_invalidates_on_write() {
    let program = programs::helper("cache");
    let start = |name: &str, seed: Option<&str>| {
        let mut node = Program::start(&program, name, seed, &["--http", "127.0.0.1:0", "--keep", "3600"]);
        let line = node.wait("serves http://");
        let http = line.rsplit('/').next().unwrap().to_owned();
        (node, http)
    };
    let (a, a_http) = start("a", None);
    let (mut b, b_http) = start("b", Some(&a.addr));
    let (_c, c_http) = start("c", Some(&a.addr));
    wait_for_peers(&a_http, &["b", "c"]);
    wait_for_peers(&b_http, &["a", "c"]);
    wait_for_peers(&c_http, &["a", "b"]);

    // A node fetches a missing item from a peer, and then has its own copy.
    let (head, _) = http(&a_http, "GET", "/item/sky", "");
    assert!(head.starts_with("http/1.1 404") && head.contains("x-cache: miss"), "{head}");
    put_item(&a_http, "sky", "blue");
    wait_for_item(&a_http, "sky", "blue", "hit");
    wait_for_item(&b_http, "sky", "blue", "peer a");
    wait_for_item(&b_http, "sky", "blue", "hit");
    wait_for_item(&c_http, "sky", "blue", "peer ");
    wait_for_item(&c_http, "sky", "blue", "hit");

    // A broadcast may be lost, so repeat the write until both peers have dropped the old value.
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let has_old_value = |http_addr: &str| http(http_addr, "GET", "/item/sky", "").1 == "blue";
    put_item(&b_http, "sky", "grey");
    while has_old_value(&a_http) || has_old_value(&c_http) {
        assert!(Instant::now() < deadline, "a write on b did not invalidate the copies");
        thread::sleep(RETRY_INTERVAL);
        put_item(&b_http, "sky", "grey");
    }
    wait_for_item(&b_http, "sky", "grey", "hit");
    wait_for_item(&a_http, "sky", "grey", "");
    wait_for_item(&c_http, "sky", "grey", "");

    // Keys and values have a maximum size.
    let (head, _) = http(&a_http, "PUT", &format!("/item/{}", "k".repeat(201)), "x");
    assert!(head.starts_with("http/1.1 414"), "{head}");
    let (head, _) = http(&a_http, "PUT", "/item/large", &"x".repeat((64 << 10) + 1));
    assert!(head.starts_with("http/1.1 413"), "{head}");

    b.process.signal(Signal::SIGTERM);
    b.wait("b leaves");
    assert!(b.end().success());
    wait_for_peers(&a_http, &["c"]);
}

/// Waits for the next second. Start times have a resolution of one second, and ties are broken by name.
fn wait_for_the_next_second() {
    let second = || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    let now = second();
    while second() == now {
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn paused_leader_does_no_work_after_resuming_beside_its_successor() {
    let program = Executable::from(programs::example("leader"));
    let mut old = Program::start(&program, "old", None, &["--quorum", "2"]);
    old.wait("no work: 1 of 2 members that are needed");
    wait_for_the_next_second();
    let mut second = Program::start(&program, "second", Some(&old.addr), &["--quorum", "2"]);
    wait_for_the_next_second();
    // The most recently started standby node takes over.
    let mut new = Program::start(&program, "new", Some(&old.addr), &["--quorum", "2"]);
    old.wait("working");
    new.wait("old leads");
    old.process.signal(Signal::SIGSTOP);
    second.wait("old leads no more");
    second.wait("new leads");
    new.wait("working");
    // The old leader's timer expires several times during the pause. All ticks are handled on resume.
    thread::sleep(Duration::from_secs(5));
    while old.lines.try_recv().is_ok() {}
    old.process.signal(Signal::SIGCONT);
    let work = old.wait_for("working", Duration::from_secs(10));
    assert!(work.is_err(), "the old leader works concurrently with the new leader: {:?}", old.read);
    old.wait_anywhere("old (this node) leads no more");
    old.wait_anywhere("new leads");
    while new.lines.try_recv().is_ok() {}
    new.wait("working");
}

#[test]
fn leader_fails_over_and_requires_a_majority() {
    let program = Executable::from(programs::example("leader"));
    let mut zoe = Program::start(&program, "zoe", None, &["--majority"]);
    zoe.wait("zoe (this node) leads");
    wait_for_the_next_second();
    let mut max = Program::start(&program, "max", Some(&zoe.addr), &["--majority"]);
    wait_for_the_next_second();
    let mut abe = Program::start(&program, "abe", Some(&zoe.addr), &["--majority"]);
    for node in [&mut max, &mut abe] {
        node.wait("zoe leads");
    }
    // A crash is detected in a fraction of a second. Until max has heard of abe, max is the rightful successor,
    // and the example does not print joins.
    thread::sleep(Duration::from_secs(2));
    zoe.process.kill().unwrap();
    max.wait("zoe leads no more");
    max.wait("abe leads");
    abe.wait("working");
    abe.process.signal(Signal::SIGTERM);
    assert!(abe.end().success());
    // One of the two remaining members is dead, so there is no majority.
    max.wait("abe leads no more");
    // A leave stops the job first. Until its leave message arrives, two of three are a majority.
    if max.wait_for("max (this node) leads", Duration::from_secs(1)).is_ok() {
        max.wait("max (this node) leads no more");
    }
    let alone = max.wait_for("max (this node) leads", Duration::from_secs(5));
    assert!(alone.is_err(), "{:?}", max.read);
}

#[test]
#[cfg(target_os = "linux")]
fn node_among_simulated_members_joins_and_sees_broadcasts_and_restarts() {
    let arguments = "--workload large --members 1500 --restarts 1000 --gone 100 --churn 60 --seconds 1 --profile local \
                     --key AAECAwQFBgcICQoLDA0ODw==";
    let output = Command::new(programs::binary("measure")).args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let line: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    for figure in ["join_ms", "rss_mb", "kbit_s", "broadcast_ms", "wrong_after_restart_s", "joins_s"] {
        assert!(line[figure].as_f64() > Some(0.0), "{figure} of {line}");
    }
}

#[test]
fn comparison_with_redis_reports_every_figure_with_and_without_encryption() {
    if !tools::has("redis-server") {
        return;
    }
    let arguments = ["--workload", "redis", "--count", "500", "--rounds", "1"];
    let output = Command::new(programs::binary("measure")).args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<serde_json::Value>();
    let lines: Vec<_> = lines.map(Result::unwrap).collect();
    let encrypted = lines.iter().filter(|line| line["encrypted"] == true).count();
    assert_eq!((lines.len(), encrypted), (8, 4));
    for line in lines {
        assert!(line["ours"].as_f64() > Some(0.0) && line["redis"].as_f64() > Some(0.0), "{line}");
    }
}
