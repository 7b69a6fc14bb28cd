//! Two nodes in two processes that send each other messages and requests, while the connections
//! between them stall, break in the middle of messages, close in one direction and are delayed, and
//! while one process is stopped and killed. What was accepted, what the senders were told and what
//! was handled has to fit together. Both processes print it (`src/bin/talker.rs`), and a proxy in
//! this process (`src/faulty_proxy.rs`) causes the faults.

use std::{
    cell::Cell,
    collections::BTreeMap,
    io::{BufRead, BufReader, Write},
    net::SocketAddr,
    process::{ChildStdin, Command, Stdio},
    sync::mpsc::{self, Receiver, Sender},
    thread,
    time::{Duration, Instant},
};

use memberlist_full_tests::faulty_proxy::{Proxy, Strike};
use memberlist_full_tests::process::Process;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

/// The longest that a test waits for something, on a slow machine. Only the timeouts of links and of
/// membership take a considerable part of it: 20 s at most.
const SOON: Duration = Duration::from_secs(120);

/// One of the two processes.
struct Talker {
    process: Process,
    input: ChildStdin,
}

impl Talker {
    fn start(node: usize, proxy: &Proxy, lines: &Sender<(usize, Value)>) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_talker"));
        command.args([name(node), &proxy.door(node).to_string()]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (input, output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let lines = lines.clone();
        thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                // The last line of a killed process may be incomplete.
                let Ok(line) = serde_json::from_str(&line) else { break };
                if lines.send((node, line)).is_err() {
                    return;
                }
            }
            let _ = lines.send((node, json!({"event": "ended output"})));
        });
        Self { process: Process(child), input }
    }

    fn order(&mut self, order: &Value) {
        writeln!(self.input, "{order}").unwrap();
    }
}

fn name(node: usize) -> &'static str {
    ["ann", "bob"][node]
}

/// One message.
#[derive(Debug, Default)]
struct Entry {
    kind: String,
    /// The node that sends it.
    by: usize,
    /// The instance that it was sent to, unless it was refused.
    to: Option<String>,
    /// What its sender was told. There has to be exactly one outcome.
    outcomes: Vec<String>,
    heard: usize,
}

/// What both processes have printed about messages, and the broken rules.
#[derive(Default)]
struct Book {
    entries: BTreeMap<u64, Entry>,
    /// The last message of each kind that an instance has handled from another one.
    last: BTreeMap<(String, String, String), u64>,
    faults: Vec<String>,
    /// Instances whose process was killed, with which messages that they had accepted may be lost.
    killed: Vec<String>,
    ended: usize,
}

impl Book {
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
                let (at, from, kind) = (word("at"), word("from"), word("kind"));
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

    /// The broken rules, once no message is under way any more.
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
    book: Book,
    /// How many messages the processes were told to send.
    numbers: u64,
    start: Instant,
}

impl Pair {
    fn meet() -> Self {
        let (sender, lines) = mpsc::channel();
        let (proxy, nodes, ids) = (Proxy::open(), [None, None], Default::default());
        let (read, book, start) = (Vec::new(), Book::default(), Instant::now());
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
        let bound = self.wait(from, "it is bound", |at, line| at == node && line["event"] == "bound");
        self.proxy.lead(node, bound["addr"].as_str().unwrap().parse::<SocketAddr>().unwrap());
        let started = self.wait(from, "it has started", |at, line| at == node && line["event"] == "started");
        self.ids[node] = started["id"].as_str().unwrap().to_owned();
    }

    /// Has the second node join the first one, as often as it takes.
    fn join(&mut self) {
        let seed = self.proxy.door(0).to_string();
        loop {
            let at = self.read.len();
            self.order(1, &json!({"do": "join", "seed": seed}));
            if self.wait(at, "it has tried", |_, line| line["event"] == "join")["ok"] == true {
                break;
            }
        }
        self.know();
    }

    /// Waits until each node has printed that the other one is alive.
    fn know(&mut self) {
        self.read_until("they know each other", |pair| pair.holds(0) && pair.holds(1));
    }

    /// Reads lines until something is the case.
    fn read_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + SOON;
        while !done(self) {
            match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) => {
                    self.book.note(&line.1);
                    self.read.push(line);
                }
                Err(_) => panic!("it does not come to that {what}; {}", self.story()),
            }
        }
    }

    /// Whether a node has printed last that the present instance of the other one is alive.
    fn holds(&self, node: usize) -> bool {
        let other = self.ids[1 - node].as_str();
        let of_other =
            |line: &Value| line["id"] == other && (line["event"] == "joined" || line["event"] == "dead");
        let last = self.read.iter().rev().find(|(at, line)| *at == node && of_other(line));
        last.is_some_and(|(_, line)| line["event"] == "joined")
    }

    /// Kills a process. Its open messages get no outcome, since their sender is gone.
    fn kill(&mut self, node: usize) {
        let from = self.read.len();
        self.talker(node).process.signal(Signal::SIGKILL);
        self.wait(from, "it has ended", |at, line| at == node && line["event"] == "ended output");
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

    /// Has a node send the other one messages of each lane, and requests among them.
    fn talk(&mut self, from: usize, rounds: u64) {
        for _ in 0..rounds {
            let words =
                [("tell", 1, 20, 2500), ("tell", 0, 10, 700), ("ask", 1, 3, 100), ("tell", 2, 2, 100_000)];
            for (what, lane, count, size) in words {
                self.say(from, what, lane, count, size);
            }
        }
    }

    /// Has a node send messages of one kind. Returns the number of the first.
    fn say(&mut self, from: usize, what: &str, lane: u64, count: u64, size: u64) -> u64 {
        let (first, to) = (self.numbers, name(1 - from));
        self.numbers += count;
        for number in first..self.numbers {
            self.book.entries.entry(number).or_default().by = from;
        }
        let order = json!({"do": what, "to": to, "lane": lane, "first": first, "count": count, "size": size});
        self.order(from, &order);
        first
    }

    /// The same in both directions.
    fn both_talk(&mut self, rounds: u64) {
        self.talk(0, rounds);
        self.talk(1, rounds);
    }

    /// Waits for a line, which may be any from number `from` on.
    fn wait(&mut self, from: usize, what: &str, wanted: impl Fn(usize, &Value) -> bool) -> Value {
        // Lines that were looked at are not looked at again.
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

    /// Empties the queues of the handlers with a last message of each kind in each direction, and
    /// checks the rules.
    fn fits(&mut self) {
        for from in 0..2 {
            for lane in 0..3 {
                self.last_word(from, "tell", lane);
                self.last_word(from, "ask", lane);
            }
        }
        self.settle("all is said");
        let (faults, counts) = (self.book.audit(), self.book.counts());
        assert!(
            faults.is_empty(),
            "{} faults, {counts:?}:\n{}",
            faults.len(),
            faults[..faults.len().min(10)].join("\n")
        );
    }

    /// Sends a message until it is accepted, and waits until it is handled. So are, then, all earlier
    /// ones of its kind.
    fn last_word(&mut self, from: usize, what: &str, lane: u64) {
        let (at, deadline) = (self.read.len(), Instant::now() + SOON);
        loop {
            assert!(Instant::now() < deadline, "no last word is taken; {}", self.story());
            let number = self.say(from, what, lane, 1, 1);
            let of = |line: &Value, event: &str| line["event"] == event && line["number"] == number;
            if self.wait(at, "a last word ends", |_, line| of(line, "ended"))["how"] == "ok" {
                self.wait(at, "a last word is heard", |_, line| of(line, "heard"));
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
fn messages_arrive_once_and_in_order_whatever_breaks_the_streams() {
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
        // The fault comes in the middle of the messages, and again while they are repeated on a new
        // connection.
        for _ in 0..2 {
            let before = pair.proxy.carried();
            pair.both_talk(3);
            pair.proxy.wait_carried(before + 100_000, SOON);
            pair.proxy.strike(strike);
        }
        pair.settle(what);
    }

    // Messages that were handled and not acknowledged are sent again on the next connection, and not
    // handled again.
    pair.proxy.conditions(|conditions| conditions.late = Duration::from_millis(300));
    for _ in 0..3 {
        let (from, first) = (pair.read.len(), pair.numbers);
        pair.both_talk(1);
        pair.wait(from, "some of it is heard", |_, line| {
            line["event"] == "heard" && line["number"].as_u64() > Some(first + 5)
        });
        pair.proxy.strike(Strike::Reset);
    }
    pair.proxy.conditions(|conditions| conditions.late = Duration::ZERO);
    pair.settle("late acknowledgements");

    pair.proxy.conditions(|conditions| conditions.stalled = true);
    pair.both_talk(2);
    pair.proxy.wait_held(SOON);
    pair.proxy.strike(Strike::Reset);
    pair.both_talk(2);
    pair.proxy.wait_held(SOON);
    pair.proxy.conditions(|conditions| conditions.stalled = false);
    pair.settle("stalled");
    pair.fits();
    pair.all_is_ok();
}

#[test]
fn process_that_was_stopped_goes_on_and_a_killed_one_starts_afresh() {
    let mut pair = Pair::meet();
    pair.both_talk(1);
    pair.settle("calm");

    // One process is stopped for a moment: messages to it wait in the system's buffers.
    for _ in 0..3 {
        pair.both_talk(1);
        pair.talker(1).process.signal(Signal::SIGSTOP);
        let before = pair.proxy.carried();
        pair.talk(0, 2);
        pair.proxy.wait_carried(before + 50_000, SOON);
        pair.talker(1).process.signal(Signal::SIGCONT);
        pair.settle("a moment's stop");
    }

    // It is stopped until it is declared dead: the link to it ends, and the delivery of messages
    // under way is unknown.
    let from = pair.read.len();
    pair.both_talk(1);
    pair.talker(1).process.signal(Signal::SIGSTOP);
    let before = pair.proxy.carried();
    pair.talk(0, 2);
    pair.proxy.wait_carried(before + 50_000, SOON);
    pair.wait(from, "it is dead", |at, line| at == 0 && line["event"] == "dead" && line["member"] == name(1));
    let from = pair.read.len();
    pair.talker(1).process.signal(Signal::SIGCONT);
    pair.wait(from, "it is back", |at, line| at == 0 && line["event"] == "joined");
    pair.settle("a long stop");
    pair.know();
    pair.fits();

    // It is killed with many messages under way, and started again at the same address.
    let (before, old) = (pair.proxy.carried(), pair.ids[1].clone());
    pair.both_talk(20);
    pair.proxy.wait_carried(before + 100_000, SOON);
    pair.kill(1);
    // More messages are sent to it before its end is detected.
    pair.talk(0, 2);
    pair.begin(1);
    pair.join();
    assert_ne!(pair.ids[1], old);
    pair.both_talk(2);
    pair.settle("killed");
    pair.fits();
}
