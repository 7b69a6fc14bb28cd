//! Two processes exchange messages and requests while their connections stall, break mid-message, half-close
//! and lag, and while one process is paused or killed.
//!
//! Both processes (`src/bin/talker.rs`) print accepted messages, reported outcomes and handled messages, and
//! the test checks that these are consistent. A proxy (`src/faulty_proxy.rs`) injects the faults.

use std::{
    cell::Cell,
    collections::BTreeMap,
    io::Write,
    net::SocketAddr,
    process::Stdio,
    sync::mpsc::{self, Receiver, Sender},
    thread,
    time::{Duration, Instant},
};

use memberlist_tests::faulty_proxy::{Proxy, Strike};
use memberlist_tests::process::Process;
use memberlist_tests::programs::helper;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

/// Timeout for each wait, allowing for a slow machine. The longest expected waits are link and membership
/// timeouts of up to 20 s.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// One of the two processes.
struct Talker {
    process: Process,
}

impl Talker {
    fn start(node: usize, proxy: &Proxy, lines: &Sender<(usize, Value)>) -> Self {
        let mut command = helper("talker").command();
        command.args([name(node), &proxy.door(node).to_string()]);
        let mut process = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let output = process.lines();
        let lines = lines.clone();
        thread::spawn(move || {
            for line in output {
                // The last line of a killed process may be incomplete.
                let Ok(line) = serde_json::from_str(&line) else { break };
                if lines.send((node, line)).is_err() {
                    return;
                }
            }
            let _ = lines.send((node, json!({"event": "ended output"})));
        });
        Self { process }
    }

    fn order(&mut self, order: &Value) {
        writeln!(self.process.input(), "{order}").unwrap();
    }
}

fn name(node: usize) -> &'static str {
    ["ann", "bob"][node]
}

/// The record of one message.
#[derive(Debug, Default)]
struct Entry {
    kind: String,
    /// The index of the sender.
    by: usize,
    /// The destination instance, unless the message was refused.
    to: Option<String>,
    /// The outcomes reported to the sender. There must be exactly one.
    outcomes: Vec<String>,
    heard: usize,
}

/// The message events of both processes, and the invariant violations found in them.
#[derive(Default)]
struct Ledger {
    entries: BTreeMap<u64, Entry>,
    /// The last handled message by sender, receiver and kind.
    last: BTreeMap<(String, String, String), u64>,
    faults: Vec<String>,
    /// Killed instances, which may have lost accepted messages.
    killed: Vec<String>,
    ended: usize,
}

impl Ledger {
    fn note(&mut self, line: &Value) {
        let word = |key: &str| line[key].as_str().unwrap_or_default().to_owned();
        let number = line["number"].as_u64().unwrap_or(u64::MAX);
        match line["event"].as_str().unwrap() {
            "taken" => {
                let entry = self.entries.entry(number).or_default();
                (entry.kind, entry.to) = (word("kind"), Some(word("to")));
            }
            "ended" => {
                let entry = self.entries.entry(number).or_default();
                let outcome = format!("{} {}", word("how"), word("cause"));
                if !entry.outcomes.is_empty() {
                    self.faults.push(format!("two outcomes: {number}: {entry:?}, {outcome}"));
                }
                entry.outcomes.push(outcome);
                self.ended += 1;
            }
            "heard" => {
                let at = word("at");
                let from = word("from");
                let kind = word("kind");
                let entry = self.entries.entry(number).or_default();
                entry.heard += 1;
                if entry.heard > 1 {
                    self.faults.push(format!("a duplicate: {number} at {at}: {entry:?}"));
                }
                if entry.to.as_ref().is_some_and(|to| *to != at) {
                    self.faults.push(format!("at another run: {number} at {at}: {entry:?}"));
                }
                let last = self.last.insert((at.clone(), from, kind), number);
                if last.is_some_and(|last| last > number) {
                    self.faults.push(format!("out of order: {number} at {at} after {last:?}"));
                }
            }
            "wrong" => self.faults.push(format!("{line}")),
            _ => {}
        }
    }

    /// Returns the invariant violations. Call this only when no message is in flight.
    fn audit(&mut self) -> Vec<String> {
        let mut faults = std::mem::take(&mut self.faults);
        for (number, entry) in &self.entries {
            let Some(outcome) = entry.outcomes.first() else {
                faults.push(format!("no outcome: {number}: {entry:?}"));
                continue;
            };
            let killed = entry.to.as_ref().is_some_and(|to| self.killed.contains(to));
            if outcome.starts_with("ok") && entry.heard != 1 && !killed {
                faults.push(format!("ok and not heard: {number}: {entry:?}"));
            }
            if (outcome.starts_with("never") || outcome.starts_with("refused")) && entry.heard > 0 {
                faults.push(format!("never, and heard: {number}: {entry:?}"));
            }
        }
        faults
    }

    fn counts(&self) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        for outcome in self.entries.values().flat_map(|entry| &entry.outcomes) {
            *counts.entry(outcome.as_str()).or_default() += 1;
        }
        counts
    }
}

/// Two processes and the proxy between them.
struct Pair {
    proxy: Proxy,
    nodes: [Option<Talker>; 2],
    ids: [String; 2],
    sender: Sender<(usize, Value)>,
    lines: Receiver<(usize, Value)>,
    /// All lines so far.
    read: Vec<(usize, Value)>,
    book: Ledger,
    /// The number of messages requested so far.
    numbers: u64,
    start: Instant,
}

impl Pair {
    fn meet() -> Self {
        let (sender, lines) = mpsc::channel();
        let proxy = Proxy::open();
        let nodes = [None, None];
        let ids = Default::default();
        let read = Vec::new();
        let book = Ledger::default();
        let start = Instant::now();
        let mut pair = Self { proxy, nodes, ids, sender, lines, read, book, numbers: 0, start };
        pair.begin(0);
        pair.begin(1);
        pair.join();
        pair
    }

    /// Starts a process, and makes the proxy forward connections to it.
    fn begin(&mut self, node: usize) {
        let from = self.read.len();
        self.nodes[node] = Some(Talker::start(node, &self.proxy, &self.sender));
        let bound = self.wait(from, "the node is bound", |at, line| at == node && line["event"] == "bound");
        self.proxy.lead(node, bound["addr"].as_str().unwrap().parse::<SocketAddr>().unwrap());
        let started =
            self.wait(from, "the node has started", |at, line| at == node && line["event"] == "started");
        self.ids[node] = started["id"].as_str().unwrap().to_owned();
    }

    /// Joins the second node to the first, retrying until the join succeeds.
    fn join(&mut self) {
        let seed = self.proxy.door(0).to_string();
        loop {
            let at = self.read.len();
            self.order(1, &json!({"do": "join", "seed": seed}));
            if self.wait(at, "the join has finished", |_, line| line["event"] == "join")["ok"] == true {
                break;
            }
        }
        self.know();
    }

    /// Waits until each node has reported its peer as alive.
    fn know(&mut self) {
        self.read_until("they know each other", |pair| pair.holds(0) && pair.holds(1));
    }

    /// Reads lines until `done` returns true.
    fn read_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !done(self) {
            match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) => {
                    self.book.note(&line.1);
                    self.read.push(line);
                }
                Err(_) => panic!("timed out waiting until {what}; {}", self.story()),
            }
        }
    }

    /// Returns whether `node` last reported the current instance of its peer as alive.
    fn holds(&self, node: usize) -> bool {
        let other = self.ids[1 - node].as_str();
        let of_other =
            |line: &Value| line["id"] == other && (line["event"] == "joined" || line["event"] == "dead");
        let last = self.read.iter().rev().find(|(at, line)| *at == node && of_other(line));
        last.is_some_and(|(_, line)| line["event"] == "joined")
    }

    /// Kills a process. Its pending messages get no outcome.
    fn kill(&mut self, node: usize) {
        let from = self.read.len();
        self.talker(node).process.signal(Signal::SIGKILL);
        self.wait(from, "the process has exited", |at, line| at == node && line["event"] == "ended output");
        self.nodes[node] = None;
        self.book.killed.push(self.ids[node].clone());
        for entry in
            self.book.entries.values_mut().filter(|entry| entry.by == node && entry.outcomes.is_empty())
        {
            entry.outcomes.push("its sender was killed".into());
            self.book.ended += 1;
        }
    }

    fn talker(&mut self, node: usize) -> &mut Talker {
        self.nodes[node].as_mut().unwrap()
    }

    fn order(&mut self, node: usize, order: &Value) {
        self.talker(node).order(order);
    }

    /// Sends messages and requests on every lane from node `from` to its peer.
    fn talk(&mut self, from: usize, rounds: u64) {
        for _ in 0..rounds {
            let words =
                [("tell", 1, 20, 2500), ("tell", 0, 10, 700), ("ask", 1, 3, 100), ("tell", 2, 2, 100_000)];
            for (what, lane, count, size) in words {
                self.say(from, what, lane, count, size);
            }
        }
    }

    /// Sends messages of one kind, and returns the number of the first message.
    fn say(&mut self, from: usize, what: &str, lane: u64, count: u64, size: u64) -> u64 {
        let first = self.numbers;
        let to = name(1 - from);
        self.numbers += count;
        for number in first..self.numbers {
            self.book.entries.entry(number).or_default().by = from;
        }
        let order = json!({"do": what, "to": to, "lane": lane, "first": first, "count": count, "size": size});
        self.order(from, &order);
        first
    }

    /// Sends messages and requests in both directions.
    fn both_talk(&mut self, rounds: u64) {
        self.talk(0, rounds);
        self.talk(1, rounds);
    }

    /// Waits for a matching line at index `from` or later.
    fn wait(&mut self, from: usize, what: &str, wanted: impl Fn(usize, &Value) -> bool) -> Value {
        // Check each line only once.
        let next = Cell::new(from);
        let found = |pair: &Self| {
            let new = pair.read[next.get()..].iter().position(|(node, line)| wanted(*node, line));
            next.set(new.map_or(pair.read.len(), |new| next.get() + new));
            new.is_some()
        };
        self.read_until(what, found);
        self.read[next.get()].1.clone()
    }

    /// Waits until each message has its outcome.
    fn settle(&mut self, what: &str) {
        self.read_until(&format!("all is settled, {what}"), |pair| pair.book.ended >= pair.numbers as usize);
        println!("{:>8.3} {what}: {:?}", self.start.elapsed().as_secs_f64(), self.book.counts());
    }

    /// Drains the handlers' queues with a final message of each kind in each direction, and checks the
    /// invariants.
    fn fits(&mut self) {
        for from in 0..2 {
            for lane in 0..3 {
                self.send_final_message(from, "tell", lane);
                self.send_final_message(from, "ask", lane);
            }
        }
        self.settle("all is said");
        let faults = self.book.audit();
        let counts = self.book.counts();
        assert!(
            faults.is_empty(),
            "{} faults, {counts:?}:\n{}",
            faults.len(),
            faults[..faults.len().min(10)].join("\n")
        );
    }

    /// Retries a message until it is accepted, and waits until it is handled. All earlier messages of its
    /// kind have then been handled too.
    fn send_final_message(&mut self, from: usize, what: &str, lane: u64) {
        let at = self.read.len();
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            assert!(Instant::now() < deadline, "the final message was not accepted; {}", self.story());
            let number = self.say(from, what, lane, 1, 1);
            let of = |line: &Value, event: &str| line["event"] == event && line["number"] == number;
            if self.wait(at, "the final message has an outcome", |_, line| of(line, "ended"))["how"] == "ok" {
                self.wait(at, "the final message is handled", |_, line| of(line, "heard"));
                return;
            }
        }
    }

    fn story(&self) -> String {
        let open: Vec<_> =
            self.book.entries.iter().filter(|(_, entry)| entry.outcomes.is_empty()).take(5).collect();
        let last: Vec<_> =
            self.read.iter().rev().take(10).map(|(node, line)| format!("{node}: {line}")).collect();
        format!("{:?}; open: {open:?}; last:\n{}", self.book.counts(), last.join("\n"))
    }

    /// Checks that all messages were delivered.
    fn all_is_ok(&self) {
        let bad: Vec<_> = self
            .book
            .entries
            .iter()
            .filter(|(_, entry)| !entry.outcomes.iter().all(|how| how == "ok "))
            .collect();
        assert!(bad.is_empty(), "{} of {}, such as {:?}", bad.len(), self.book.entries.len(), bad.first());
    }
}

#[test]
fn messages_arrive_once_and_in_order_despite_stream_faults() {
    let mut pair = Pair::meet();
    pair.both_talk(2);
    pair.settle("calm");

    let strikes = [
        ("reset", Strike::Reset),
        ("cut in the middle of a message", Strike::Truncate(12_345)),
        ("cut at once", Strike::Truncate(1)),
        ("no more words", Strike::CloseWords),
        ("no more answers", Strike::CloseAnswers),
    ];
    for (what, strike) in strikes {
        // Inject the fault mid-transfer, and again during retransmission on the new connection.
        for _ in 0..2 {
            let before = pair.proxy.carried();
            pair.both_talk(3);
            pair.proxy.wait_carried(before + 100_000, WAIT_TIMEOUT);
            pair.proxy.strike(strike);
        }
        pair.settle(what);
    }

    // Handled but unacknowledged messages are retransmitted on the next connection, but not handled twice.
    pair.proxy.conditions(|conditions| conditions.late = Duration::from_millis(300));
    for _ in 0..3 {
        let (from, first) = (pair.read.len(), pair.numbers);
        pair.both_talk(1);
        pair.wait(from, "some messages are handled", |_, line| {
            line["event"] == "heard" && line["number"].as_u64() > Some(first + 5)
        });
        pair.proxy.strike(Strike::Reset);
    }
    pair.proxy.conditions(|conditions| conditions.late = Duration::ZERO);
    pair.settle("late acknowledgements");

    pair.proxy.conditions(|conditions| conditions.stalled = true);
    pair.both_talk(2);
    pair.proxy.wait_held(WAIT_TIMEOUT);
    pair.proxy.strike(Strike::Reset);
    pair.both_talk(2);
    pair.proxy.wait_held(WAIT_TIMEOUT);
    pair.proxy.conditions(|conditions| conditions.stalled = false);
    pair.settle("stalled");
    pair.fits();
    pair.all_is_ok();
}

#[test]
fn links_recover_after_a_process_is_paused_or_killed() {
    let mut pair = Pair::meet();
    pair.both_talk(1);
    pair.settle("calm");

    // During a short pause, messages to the process wait in the kernel's buffers.
    for _ in 0..3 {
        pair.both_talk(1);
        pair.talker(1).process.signal(Signal::SIGSTOP);
        let before = pair.proxy.carried();
        pair.talk(0, 2);
        pair.proxy.wait_carried(before + 50_000, WAIT_TIMEOUT);
        pair.talker(1).process.signal(Signal::SIGCONT);
        pair.settle("a moment's stop");
    }

    // Pause the process until it is declared dead. The link closes, and the outcome of in-flight messages is
    // unknown.
    let from = pair.read.len();
    pair.both_talk(1);
    pair.talker(1).process.signal(Signal::SIGSTOP);
    let before = pair.proxy.carried();
    pair.talk(0, 2);
    pair.proxy.wait_carried(before + 50_000, WAIT_TIMEOUT);
    pair.wait(from, "the peer is declared dead", |at, line| {
        at == 0 && line["event"] == "dead" && line["member"] == name(1)
    });
    let from = pair.read.len();
    pair.talker(1).process.signal(Signal::SIGCONT);
    pair.wait(from, "the peer has rejoined", |at, line| at == 0 && line["event"] == "joined");
    pair.settle("a long stop");
    pair.know();
    pair.fits();

    // Kill the process with many messages in flight, and restart it at the same address.
    let (before, old) = (pair.proxy.carried(), pair.ids[1].clone());
    pair.both_talk(20);
    pair.proxy.wait_carried(before + 100_000, WAIT_TIMEOUT);
    pair.kill(1);
    // Send more messages before the crash is detected.
    pair.talk(0, 2);
    pair.begin(1);
    pair.join();
    assert_ne!(pair.ids[1], old);
    pair.both_talk(2);
    pair.settle("killed");
    pair.fits();
}
