//! Registries of the release and of the current code in one cluster.
//!
//! Nodes must see the same entries, reach each other's actors, and agree on one holder of a claimed name.
//! Each topic message must be delivered or reported as missed. Meanwhile nodes leave, are killed, and are
//! upgraded with their existing files.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::{Duration, Instant};

use memberlist_tests::agents::{Agents, CRASH, NEWS, name};
use memberlist_tests::directory::Directory;
use memberlist_tests::programs::{Executable, helper};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::{file, released, wait_for_rejoin_file};

const KEY: &str = "000102030405060708090a0b0c0d0e0f";
const SPARE_KEY: &str = "101112131415161718191a1b1c1d1e1f";

/// The number of messages that each node publishes per round.
const MESSAGES_PER_ROUND: usize = 50;

/// How long the nodes must keep agreeing to count as converged.
const STABLE_PERIOD: Duration = Duration::from_secs(1);

struct Mixed {
    agents: Agents,
    released: Executable,
    /// The running nodes, and whether each runs the released version.
    running: BTreeMap<usize, bool>,
    dir: Directory,
    rounds: usize,
}

impl Mixed {
    /// Starts a node. A node without a seed reads the key and its peers from its files, unless it is the
    /// first node.
    fn start(&mut self, number: usize, is_released: bool, seed: Option<usize>) {
        let program = if is_released { &self.released } else { &helper("registry") };
        let [keys, members] = ["keys", "members"].map(|what| file(&self.dir, number, what));
        let mut options =
            vec!["--keyring-file", keys.to_str().unwrap(), "--rejoin-file", members.to_str().unwrap()];
        if seed.is_some() || self.running.is_empty() {
            options.extend(["--key", KEY]);
        }
        self.agents.start(number, program, seed, &options);
        self.running.insert(number, is_released);
    }

    /// Returns the entries that each running node printed most recently.
    fn entries(&mut self) -> BTreeMap<usize, BTreeSet<String>> {
        let lines = self.agents.said(0, "entries").into_iter();
        let entries_in = |line: Value| serde_json::from_value(line["entries"].clone()).unwrap();
        let mut latest: BTreeMap<_, _> = lines.map(|(number, line)| (number, entries_in(line))).collect();
        latest.retain(|number, _| self.running.contains_key(number));
        latest
    }

    /// Makes all nodes claim a name, then waits until they agree on one holder and on the running nodes'
    /// actors and subscriptions.
    fn wait_for_agreement(&mut self, when: &str, within: Duration) {
        let expected: BTreeSet<_> = self
            .running
            .keys()
            .flat_map(|number| ["desk", "news"].map(|entry| format!("{entry}@{}", name(*number))))
            .collect();

        let begin = Instant::now();
        let mut agreed_since: Option<Instant> = None;
        loop {
            let entries = self.entries();
            if entries.len() == self.running.len() && is_agreement(&entries, &expected) {
                match agreed_since {
                    None => agreed_since = Some(Instant::now()),
                    Some(since) if since.elapsed() >= STABLE_PERIOD => break,
                    Some(_) => {}
                }
            } else {
                agreed_since = None;
                // Nodes that lost the name or failed to claim it retry.
                for number in self.running.keys() {
                    self.agents.tell(*number, "claim");
                }
            }
            assert!(begin.elapsed() < within, "{when}: the nodes do not agree: {entries:#?}");
            sleep(Duration::from_millis(100));
        }
        println!("{when}: agreed after {:?}", begin.elapsed());
    }

    /// Makes each node ask the actors of all nodes and publish messages. Checks that every node receives each
    /// message or is notified that it missed the message.
    fn exchange_messages(&mut self) {
        self.rounds += 1;
        let from = self.agents.now();
        let round = self.rounds;
        let running: Vec<_> = self.running.keys().copied().collect();
        for number in &running {
            self.agents.tell(*number, "ask");
            for index in 0..MESSAGES_PER_ROUND {
                self.agents.tell(*number, &format!("news {round} {index:03}"));
            }
        }
        let names: Value = running.iter().map(|number| name(*number)).collect();
        let answered = |line: &Value| line["event"] == "answers" && line["answers"] == names;
        self.agents.wait("all desks have answered", from, running.clone(), NEWS, answered);
        self.wait_for_topic_messages(from, &running);
    }

    /// Waits until each node has received or missed all messages of this round, and has received some from
    /// each publisher. `from` is the position in the output at which the round began.
    fn wait_for_topic_messages(&mut self, from: usize, running: &[usize]) {
        let begin = Instant::now();
        loop {
            let mut received: BTreeMap<(usize, String), Vec<String>> = BTreeMap::new();
            for (number, line) in self.agents.said(from, "news") {
                let text = |field: &str| line[field].as_str().unwrap().to_owned();
                received.entry((number, text("from"))).or_default().push(text("text"));
            }

            let mut count: BTreeMap<usize, usize> = BTreeMap::new();
            for ((number, publisher), texts) in &received {
                assert!(texts.is_sorted_by(|text, next| text < next), "{number} from {publisher}: {texts:?}");
                *count.entry(*number).or_default() += texts.len();
            }
            for (number, line) in self.agents.said(from, "missed") {
                *count.entry(number).or_default() +=
                    usize::try_from(line["count"].as_u64().unwrap()).unwrap();
            }

            let expected = running.len() * MESSAGES_PER_ROUND;
            if received.len() == running.len().pow(2)
                && running.iter().all(|number| count[number] == expected)
            {
                break;
            }
            assert!(
                begin.elapsed() < NEWS,
                "expected {expected} received or missed messages per node, got {count:?}"
            );
            sleep(Duration::from_millis(20));
        }
    }

    /// Returns the keys in the node's latest event of this kind.
    fn keys(&mut self, number: usize, event: &str) -> Value {
        let mut lines = self.agents.said(0, event);
        lines.retain(|(reporter, _)| *reporter == number);
        lines.pop().expect("the node should have reported its keys").1["keys"].clone()
    }

    fn leave(&mut self, number: usize) {
        self.agents.tell(number, "leave");
        assert!(self.agents.end(number).success());
        self.running.remove(&number);
    }
}

/// Returns whether all nodes list the same entries: the expected entries and one leader.
fn is_agreement(entries: &BTreeMap<usize, BTreeSet<String>>, expected: &BTreeSet<String>) -> bool {
    let Some(first) = entries.values().next() else { return false };
    let additional: Vec<_> = first.difference(expected).collect();
    let has_one_leader = matches!(additional[..], [leader] if leader.starts_with("leader@"));
    entries.values().all(|other| other == first) && expected.is_subset(first) && has_one_leader
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn registries_agree_through_upgrades() {
    let released = released("registry");
    let agents = Agents::default();
    let dir = Directory::new();
    let mut mixed = Mixed { agents, released, running: BTreeMap::new(), dir, rounds: 0 };

    // Current nodes join through released nodes, and vice versa.
    for (number, is_released, seed) in
        [(0, true, None), (1, false, Some(0)), (2, true, Some(1)), (3, false, Some(2))]
    {
        mixed.start(number, is_released, seed);
    }
    mixed.wait_for_agreement("at first", NEWS);
    mixed.exchange_messages();

    for number in [3, 0] {
        mixed.leave(number);
        mixed.wait_for_agreement("after a leave", NEWS);
        mixed.exchange_messages();
        mixed.start(number, number == 0, Some(1));
        mixed.wait_for_agreement("after a rejoin", NEWS);
    }

    // Kill a released node and upgrade it. The upgraded node gets only the paths of its files.
    let from = mixed.agents.now();
    mixed.agents.tell(2, &format!("key {SPARE_KEY}"));
    mixed.agents.wait("the keys are saved", from, [2], NEWS, |line| line["event"] == "keys");
    let keys = mixed.keys(2, "keys");
    assert_eq!(keys.as_array().map(Vec::len), Some(2));
    wait_for_rejoin_file(&file(&mixed.dir, 2, "members"), [0, 1, 3]);
    mixed.agents.signal(2, Signal::SIGKILL);
    mixed.agents.end(2);
    mixed.running.remove(&2);
    mixed.wait_for_agreement("after a crash", CRASH);
    mixed.exchange_messages();
    mixed.start(2, false, None);
    assert_eq!(mixed.keys(2, "started"), keys);
    mixed.wait_for_agreement("after an upgrade", NEWS);
    mixed.exchange_messages();
}
