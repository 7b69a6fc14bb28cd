//! A cluster of `replica` processes, each of which runs either the release or the current code.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::thread::sleep;
use std::time::{Duration, Instant};

use memberlist_tests::agents::{Agents, NEWS, name};
use memberlist_tests::directory::Directory;
use memberlist_tests::programs::helper;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{file, released};

/// The numbers of the three replicas, which are also the Raft voters.
pub const REPLICAS: [usize; 3] = [0, 1, 2];

const SLOTS: u64 = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    Released,
    Current,
}

#[derive(Default)]
pub struct Replicas {
    agents: Agents,
    running: BTreeMap<usize, Version>,
    has_short_retention: bool,
    /// The directory for the Raft files, if the replicas are voters.
    raft_dir: Option<Directory>,
    /// The option `--state` of the next replicas. By default, they use `keep_state`.
    pub state: Option<&'static str>,
}

impl Replicas {
    /// Returns a cluster whose replicas run Raft voters, with fenced placement for the keyed actors and the
    /// job.
    pub fn with_voters() -> Self {
        Self { raft_dir: Some(Directory::new()), ..Self::default() }
    }

    /// Makes the replicas run with a `dead_retention` of 100 ms.
    pub fn with_short_retention(mut self) -> Self {
        self.has_short_retention = true;
        self
    }

    pub fn running(&self) -> Vec<usize> {
        self.running.keys().copied().collect()
    }

    /// Starts a replica. If a replica of the other version is running, the new replica joins through it.
    pub fn start(&mut self, number: usize, version: Version) {
        let program = match version {
            Version::Released => released("replica"),
            Version::Current => helper("replica"),
        };
        let seed = self.running.iter().min_by_key(|(_, other)| **other == version).map(|(seed, _)| *seed);

        let voters = REPLICAS.map(name).join(",");
        let raft_dir = self.raft_dir.as_ref().map(|dir| file(dir, number, "raft"));
        let mut options = Vec::new();
        if self.has_short_retention {
            options.extend(["--retention", "short"]);
        }
        if let Some(dir) = &raft_dir {
            options.extend(["--voters", &voters, "--raft-dir", dir.to_str().unwrap()]);
        }
        if let Some(state) = self.state {
            options.extend(["--state", state]);
        }

        self.agents.start(number, &program, seed, &options);
        self.running.insert(number, version);
        println!("{} runs the version {version:?}", name(number));
    }

    /// Stops a replica gracefully, and returns the warnings that it has logged.
    pub fn leave(&mut self, number: usize) -> String {
        self.assert_all_messages_were_decoded();
        let warnings = self.call(number, json!({ "command": "leave" }));
        assert!(self.agents.end(number).success());
        self.running.remove(&number);
        warnings.as_str().unwrap().to_owned()
    }

    /// Runs `change` while another replica than `number` executes the command `load`. Returns the load's result.
    pub fn under_load(&mut self, number: usize, load: Value, change: impl FnOnce(&mut Self)) -> Value {
        let writer = (number + 1) % REPLICAS.len();
        self.call(writer, load);
        change(self);
        self.call(writer, json!({ "command": "stop_load" }))
    }

    /// Sends a command that makes a replica exit, and waits for that.
    pub fn exit_with(&mut self, number: usize, command: &str) {
        self.agents.tell(number, &json!({ "command": command }).to_string());
        assert!(self.agents.end(number).success());
        self.running.remove(&number);
    }

    pub fn kill(&mut self, number: usize) {
        self.assert_all_messages_were_decoded();
        self.agents.signal(number, Signal::SIGKILL);
        self.agents.end(number);
        self.running.remove(&number);
    }

    /// Sends a command to a replica, and returns the value in its reply.
    pub fn call(&mut self, number: usize, command: Value) -> Value {
        let from = self.agents.now();
        self.agents.tell(number, &command.to_string());
        let what = format!("{} has replied to {command}", name(number));
        self.agents.wait_quietly(&what, from, [number], NEWS, |line| line["event"] == "reply");
        let (_, mut reply) = self.agents.said(from, "reply").pop().unwrap();
        assert!(reply["error"].is_null(), "{command} failed on {}: {}", name(number), reply["error"]);
        reply["value"].take()
    }

    /// Sends a command without arguments to each running replica.
    pub fn call_all(&mut self, command: &str) -> Vec<Value> {
        self.running().into_iter().map(|number| self.call(number, json!({ "command": command }))).collect()
    }

    /// Repeats a command on all running replicas until their replies satisfy `is_done`.
    pub fn wait_until(
        &mut self,
        what: &str,
        command: &str,
        is_done: impl Fn(&[Value]) -> bool,
    ) -> Vec<Value> {
        poll(what, || self.call_all(command), |replies| is_done(replies))
    }

    pub fn wait_for_slots(&mut self) {
        self.wait_until("each replica hosts its share of the slots", "open_slots", |open| {
            open.iter().all(|slots| *slots != 0)
                && open.iter().filter_map(Value::as_u64).sum::<u64>() == SLOTS
        });
    }

    /// Waits until both Raft groups have a leader, and each running voter has the whole log. Returns the status
    /// of the journal's group.
    pub fn wait_for_voters(&mut self) -> Value {
        let names: Vec<_> = self.running().into_iter().map(name).collect();
        let is_healthy = |group: &Value| {
            let voters = group["voters"].as_array().unwrap();
            let is_in_sync =
                |name: &String| voters.iter().any(|voter| voter["name"] == *name && voter["lag"] == 0);
            names.iter().any(|name| group["leader"] == *name) && names.iter().all(is_in_sync)
        };
        let mut replies = self.wait_until("the voters are in sync", "raft_status", |replies| {
            replies.iter().all(|groups| groups.as_array().unwrap().iter().all(is_healthy))
        });
        replies[0][0].take()
    }

    /// Asserts that no replica dropped an undecodable message. Retries and anti-entropy can hide a broken
    /// message type, but the drop counter reveals it.
    pub fn assert_all_messages_were_decoded(&mut self) {
        for (number, dropped) in self.running().into_iter().zip(self.call_all("dropped")) {
            assert_eq!(dropped["undecodable"], 0, "{} could not decode messages of a peer", name(number));
        }
    }
}

pub fn poll<T: Debug>(what: &str, mut read: impl FnMut() -> T, is_done: impl Fn(&T) -> bool) -> T {
    let deadline = Instant::now() + NEWS;
    loop {
        let state = read();
        if is_done(&state) {
            return state;
        }
        assert!(Instant::now() < deadline, "timed out waiting until {what}: {state:?}");
        sleep(Duration::from_millis(50));
    }
}
