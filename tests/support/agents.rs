//! A cluster of `agent` example processes. Each agent prints its events as JSON lines, which tests wait for.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::history::{History, Output};
use crate::loopback::PATIENT_FILE;
use crate::process::Process;
use crate::programs::Executable;

/// Time for an update to reach all nodes, and for a process to start or to end. Updates that gossip
/// misses come by push/pull, every 15 s.
pub const NEWS: Duration = Duration::from_secs(120);

/// Timeout for all nodes to detect a crash with the `local` preset: 2 x 8 probe intervals of 1 s, a suspicion
/// of at most 18 s and 4 gossip rounds, doubled for slow machines.
pub const CRASH: Duration = Duration::from_secs(70);

/// The options of an agent in a test of failure detection.
pub const DETECTING: [&str; 2] = ["--profile", "local"];

/// Time for a broadcast to finish spreading (ten gossip rounds).
const ROUNDS: Duration = Duration::from_secs(1);

struct Agent {
    process: Process,
    /// The agent's listen address.
    addr: String,
}

/// The running agents by number, and their output in order of arrival.
#[derive(Default)]
pub struct Agents {
    running: BTreeMap<usize, Agent>,
    history: History,
}

impl Agents {
    /// Starts an agent that joins through `seed`, and waits until it listens. Reusing the number of an exited
    /// agent restarts that node. The agent has long failure timeouts, unless `more` includes [`DETECTING`].
    ///
    /// # Panics
    ///
    /// Panics if the agent does not start.
    pub fn start(&mut self, number: usize, program: &Executable, seed: Option<usize>, more: &[&str]) {
        let from = self.now();

        let mut command = program.command();
        command.args(["--name", &name(number), "--json", "--bind", "127.0.0.1:0"]);
        if !more.contains(&DETECTING[0]) {
            command.args(["--config", PATIENT_FILE]);
        }
        command.args(more);
        if let Some(seed) = seed {
            command.args(["--join", &self.running[&seed].addr]);
        }

        let parse = |line: String| {
            Output::Event(serde_json::from_str(&line).unwrap_or_else(|_| panic!("no JSON: {line}")))
        };
        let process = Process::reading(&mut command, self.history.reader(number, parse));
        self.running.insert(number, Agent { process, addr: String::new() });

        let addr = self.wait_for_address(number, from);
        self.running.get_mut(&number).expect("the process should run").addr = addr;
    }

    /// Waits for an agent's `started` event, from line `from` on. Returns the listen address in that event.
    fn wait_for_address(&mut self, number: usize, from: usize) -> String {
        let is_start = |line: &Value| line["event"] == "started";
        self.wait(&format!("{} has started", name(number)), from, [number], NEWS, is_start);

        let start = self.history.events(from, "started").find(|(line, _)| line.source == number);
        let addr = start.and_then(|(_, event)| event["addr"].as_str());
        addr.expect("the agent should print its address").to_owned()
    }

    /// Sends a signal to an agent.
    ///
    /// # Panics
    ///
    /// Panics if the agent is not running.
    pub fn signal(&self, number: usize, signal: Signal) {
        self.running[&number].process.signal(signal);
    }

    /// Waits for an agent to exit.
    ///
    /// # Panics
    ///
    /// Panics if the agent is not running.
    pub fn end(&mut self, number: usize) -> ExitStatus {
        self.running
            .remove(&number)
            .expect("the process should run")
            .process
            .wait()
            .expect("the test should own the resource")
    }

    /// Writes a line to an agent's standard input.
    ///
    /// # Panics
    ///
    /// Panics if the agent is not running.
    pub fn tell(&mut self, number: usize, line: &str) {
        let agent = self.running.get_mut(&number).expect("the process should run");
        writeln!(agent.process.input(), "{line}").expect("the write should succeed");
    }

    /// Returns the printed events of this kind, starting at line `from` of the combined output.
    pub fn said(&mut self, from: usize, event: &str) -> Vec<(usize, Value)> {
        self.history.record_waiting_lines();
        self.history.events(from, event).map(|(line, event)| (line.source, event.clone())).collect()
    }

    /// Repeats a broadcast until each agent in `to` has received it, because a single broadcast may miss some
    /// nodes.
    ///
    /// # Panics
    ///
    /// Panics if an agent does not receive the broadcast in time.
    pub fn broadcast(&mut self, origin: usize, text: &str, to: impl IntoIterator<Item = usize>) {
        let from = self.now();
        let deadline = Instant::now() + NEWS;
        let is_receipt = |line: &Value| {
            line["event"] == "broadcast" && line["from"] == *name(origin) && line["text"] == text
        };

        let mut missing: Vec<_> = to.into_iter().collect();
        while !missing.is_empty() {
            assert!(
                Instant::now() < deadline,
                "{missing:?} did not receive the broadcast from {}",
                name(origin)
            );
            self.tell(origin, text);
            missing = self.missing(from, missing, ROUNDS, is_receipt).into_iter().collect();
        }
    }

    /// Waits until each agent in `who` prints a line that matches `wanted`, starting at line `from` of the
    /// combined output.
    ///
    /// # Panics
    ///
    /// Panics on timeout.
    pub fn wait(
        &mut self,
        what: &str,
        from: usize,
        who: impl IntoIterator<Item = usize>,
        within: Duration,
        wanted: impl Fn(&Value) -> bool,
    ) {
        let start = Instant::now();
        self.wait_quietly(what, from, who, within, wanted);
        println!("{what}: seen after {:?}", start.elapsed());
    }

    /// Like [`wait`](Self::wait), but prints nothing on success.
    ///
    /// # Panics
    ///
    /// Panics on timeout.
    pub fn wait_quietly(
        &mut self,
        what: &str,
        from: usize,
        who: impl IntoIterator<Item = usize>,
        within: Duration,
        wanted: impl Fn(&Value) -> bool,
    ) {
        let missing = self.missing(from, who, within, wanted);
        let since = self.history.format_since(from);
        assert!(missing.is_empty(), "{missing:?} did not see that {what}; since then:\n{since}");
    }

    /// Returns the agents in `who` that print no matching line before the timeout.
    fn missing(
        &mut self,
        from: usize,
        who: impl IntoIterator<Item = usize>,
        within: Duration,
        wanted: impl Fn(&Value) -> bool,
    ) -> BTreeSet<usize> {
        let mut missing: BTreeSet<_> = who.into_iter().collect();
        let deadline = Instant::now() + within;

        let mut position = from;
        while !missing.is_empty() {
            if position == self.history.lines.len() && self.history.record_next_line(deadline).is_none() {
                break;
            }
            let line = &self.history.lines[position];
            if matches!(&line.output, Output::Event(event) if wanted(event)) {
                missing.remove(&line.source);
            }
            position += 1;
        }
        missing
    }

    /// Returns the number of lines so far, which is the index of the next line.
    pub fn now(&mut self) -> usize {
        self.history.record_waiting_lines();
        self.history.lines.len()
    }

    /// Stops all running agents gracefully. Returns the reporting agent and the member of each event of this
    /// kind.
    ///
    /// # Panics
    ///
    /// Panics if an agent exits with an error.
    pub fn leave(mut self, kind: &str) -> Vec<(usize, String)> {
        let running: Vec<_> = self.running.keys().copied().collect();
        for number in &running {
            self.signal(*number, Signal::SIGTERM);
        }
        for number in running {
            assert_eq!(self.end(number).code(), Some(0), "{}", name(number));
        }

        self.history.record_to_end();
        let member = |event: &Value| event["member"].as_str().unwrap_or_default().to_owned();
        self.history.events(0, kind).map(|(line, event)| (line.source, member(event))).collect()
    }
}

/// Returns an agent's node name.
pub fn name(number: usize) -> String {
    format!("agent-{number}")
}

/// Returns a predicate for events of these kinds about agent `number`.
pub fn about(number: usize, kinds: &'static [&'static str]) -> impl Fn(&Value) -> bool {
    let name = name(number);
    move |line| kinds.iter().any(|kind| line["event"] == *kind) && line["member"] == *name
}

/// Returns the agents in `who` except `than`.
pub fn others(who: impl IntoIterator<Item = usize>, than: usize) -> Vec<usize> {
    who.into_iter().filter(|agent| *agent != than).collect()
}
