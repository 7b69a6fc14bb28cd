//! Agents of every release and of the current code form one cluster, exchange broadcasts, and detect leaves and crashes.
//! They rejoin from their rejoin files, also after an upgrade.

use std::collections::BTreeSet;
use std::path::PathBuf;

use memberlist_full_tests::agents::{Agents, CRASH, NEWS, about, name, others};
use memberlist_full_tests::programs;
use memberlist_tests::directory::Directory;
use nix::sys::signal::Signal;

use super::{file, released, remembers};

const KEY: &str = "000102030405060708090a0b0c0d0e0f";

/// The releases, and the agents that run them.
const VERSIONS: [&str; 3] = ["0.1.0", "0.1.1", "0.1.2"];
const RELEASED: [usize; 3] = [0, 1, 2];

/// Agents of today's version.
const TODAY: [usize; 2] = [3, 4];

/// A cluster of all versions. Each agent has its rejoin file in the same directory.
struct Mixed {
    agents: Agents,
    /// The released programs, in the order of their agents.
    released: [PathBuf; 3],
    /// Agents that run them.
    old: BTreeSet<usize>,
    dir: Directory,
}

impl Mixed {
    fn rejoin_file(&self, number: usize) -> PathBuf {
        file(&self.dir, number, "members")
    }

    /// Starts an agent, which looks for the others at `seed` or, without one, where its rejoin file says.
    fn start(&mut self, number: usize, seed: Option<usize>) {
        let program = if self.old.contains(&number) { &self.released[number] } else { &programs::agent() };
        let file = self.rejoin_file(number);
        let more = ["--key", KEY, "--rejoin-file", file.to_str().unwrap()];
        self.agents.start(number, program, seed, &more);
    }

    /// Waits until all hold an agent for alive that has just been started.
    fn joins(&mut self, number: usize, from: usize) {
        let all = others(everybody(), number);
        self.agents.wait(&format!("{} joined", name(number)), from, all, NEWS, about(number, &["joined"]));
    }

    /// Kills an agent, and waits until all others hold it for dead.
    fn crash(&mut self, number: usize) {
        remembers(&self.rejoin_file(number), others(everybody(), number));
        let from = self.agents.now();
        self.agents.signal(number, Signal::SIGKILL);
        self.agents.end(number);
        let what = format!("{} was killed", name(number));
        self.agents.wait(&what, from, others(everybody(), number), CRASH, about(number, &["dead"]));
    }

    /// Stops an agent, and waits until all others know that it has left.
    fn leave(&mut self, number: usize) {
        let from = self.agents.now();
        self.agents.signal(number, Signal::SIGTERM);
        assert_eq!(self.agents.end(number).code(), Some(0), "{}", name(number));
        let what = format!("{} left", name(number));
        self.agents.wait(&what, from, others(everybody(), number), NEWS, about(number, &["left"]));
    }

    /// Starts an agent again, and waits until all others hold it for alive.
    fn restart(&mut self, number: usize, seed: Option<usize>) {
        let from = self.agents.now();
        self.start(number, seed);
        self.joins(number, from);
    }
}

fn everybody() -> impl Iterator<Item = usize> {
    RELEASED.into_iter().chain(TODAY)
}

#[test]
#[ignore = "it needs the released agents: tests/released/run builds them"]
fn released_agents_and_todays_stay_one_cluster_through_upgrades() {
    let released = VERSIONS.map(|version| released("agent", version));
    let (agents, dir) = (Agents::default(), Directory::new());
    let mut mixed = Mixed { agents, released, old: RELEASED.into(), dir };

    // Each version joins through the other.
    for (number, seed) in [(0, None), (3, Some(0)), (1, Some(3)), (2, Some(3)), (4, Some(2))] {
        mixed.start(number, seed);
    }
    for number in everybody() {
        mixed.joins(number, 0);
    }
    for number in everybody() {
        mixed.agents.broadcast(number, &format!("{number} speaks"), others(everybody(), number));
    }

    // One of each is killed, and comes back by its rejoin file alone.
    for number in [1, 4] {
        mixed.crash(number);
        mixed.restart(number, None);
    }
    // One of each leaves, and is told a seed: whoever has left does not look for the others by itself.
    for (number, seed) in [(1, 3), (2, 4), (4, 1)] {
        mixed.leave(number);
        mixed.restart(number, Some(seed));
    }

    // The released agents are upgraded, after a leave or after a crash, and keep their rejoin files.
    mixed.leave(0);
    mixed.old.remove(&0);
    mixed.restart(0, Some(1));
    for number in [1, 2] {
        mixed.crash(number);
        mixed.old.remove(&number);
        mixed.restart(number, None);
    }
    for number in RELEASED {
        mixed.agents.broadcast(number, &format!("{number} is upgraded"), others(everybody(), number));
    }
}
