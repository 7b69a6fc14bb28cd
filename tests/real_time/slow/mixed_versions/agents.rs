//! Agents of the release and of the current code form one cluster, exchange broadcasts, and detect leaves
//! and crashes. The agents rejoin from their rejoin files, including after an upgrade.

use std::collections::BTreeSet;
use std::path::PathBuf;

use memberlist_tests::agents::{Agents, CRASH, DETECTING, NEWS, about, name, others};
use memberlist_tests::directory::Directory;
use memberlist_tests::programs;
use nix::sys::signal::Signal;

use super::{file, released, wait_for_rejoin_file};

const KEY: &str = "000102030405060708090a0b0c0d0e0f";

/// The agents that start with the release.
const RELEASED: [usize; 4] = [0, 1, 2, 3];

/// The agents that run the current code.
const CURRENT: [usize; 2] = [4, 5];

/// A cluster of both versions. All rejoin files are in one directory.
struct Mixed {
    agents: Agents,
    /// The agents that still run the release.
    old: BTreeSet<usize>,
    dir: Directory,
}

impl Mixed {
    fn rejoin_file(&self, number: usize) -> PathBuf {
        file(&self.dir, number, "members")
    }

    /// Starts an agent that joins through `seed`, or through its rejoin file if `seed` is `None`.
    fn start(&mut self, number: usize, seed: Option<usize>) {
        let program = if self.old.contains(&number) { released("agent") } else { programs::agent().into() };
        let file = self.rejoin_file(number);
        let options = ["--key", KEY, "--rejoin-file", file.to_str().unwrap()];
        self.agents.start(number, &program, seed, &[&options[..], &DETECTING].concat());
    }

    /// Waits until all peers report that a newly started agent has joined.
    fn wait_for_join(&mut self, number: usize, from: usize) {
        let peers = others(all_agents(), number);
        self.agents.wait(&format!("{} joined", name(number)), from, peers, NEWS, about(number, &["joined"]));
    }

    /// Kills an agent and waits until all peers declare it dead.
    fn crash(&mut self, number: usize) {
        wait_for_rejoin_file(&self.rejoin_file(number), others(all_agents(), number));
        let from = self.agents.now();
        self.agents.signal(number, Signal::SIGKILL);
        self.agents.end(number);
        let what = format!("{} was killed", name(number));
        self.agents.wait(&what, from, others(all_agents(), number), CRASH, about(number, &["dead"]));
    }

    /// Stops an agent gracefully and waits until all peers report that it has left.
    fn leave(&mut self, number: usize) {
        let from = self.agents.now();
        self.agents.signal(number, Signal::SIGTERM);
        assert_eq!(self.agents.end(number).code(), Some(0), "{}", name(number));
        let what = format!("{} left", name(number));
        self.agents.wait(&what, from, others(all_agents(), number), NEWS, about(number, &["left"]));
    }

    /// Restarts an agent and waits until all peers report that it has joined.
    fn restart(&mut self, number: usize, seed: Option<usize>) {
        let from = self.agents.now();
        self.start(number, seed);
        self.wait_for_join(number, from);
    }
}

fn all_agents() -> impl Iterator<Item = usize> {
    RELEASED.into_iter().chain(CURRENT)
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn released_and_current_agents_stay_one_cluster_through_upgrades() {
    let agents = Agents::default();
    let dir = Directory::new();
    let mut mixed = Mixed { agents, old: RELEASED.into(), dir };

    // Current agents join through released agents, and vice versa.
    for (number, seed) in [(0, None), (4, Some(0)), (1, Some(4)), (2, Some(4)), (3, Some(4)), (5, Some(3))] {
        mixed.start(number, seed);
    }
    for number in all_agents() {
        mixed.wait_for_join(number, 0);
    }
    for number in all_agents() {
        mixed.agents.broadcast(number, &format!("{number} speaks"), others(all_agents(), number));
    }

    // Kill one released and one current agent. Each rejoins using only its rejoin file.
    for number in [1, 5] {
        mixed.crash(number);
        mixed.restart(number, None);
    }
    // Released and current agents leave and restart. They need a seed, because a node that has left does not
    // rejoin automatically.
    for (number, seed) in [(1, 4), (2, 5), (3, 5), (5, 2), (5, 1)] {
        mixed.leave(number);
        mixed.restart(number, Some(seed));
    }

    // Upgrade the released agents, after a leave or a crash, keeping their rejoin files.
    mixed.leave(0);
    mixed.old.remove(&0);
    mixed.restart(0, Some(1));
    for number in [1, 2, 3] {
        mixed.crash(number);
        mixed.old.remove(&number);
        mixed.restart(number, None);
    }
    for number in RELEASED {
        mixed.agents.broadcast(number, &format!("{number} is upgraded"), others(all_agents(), number));
    }
}
