//! A cluster in virtual time in which some nodes run voters.

use std::time::Duration;

use actix_memberlist::testing::TaskSet;
use actix_memberlist::{Cluster, ClusterBuilder, Config};
use actix_memberlist_raft::RowChange::CompareAndSwap;
use actix_memberlist_raft::internal::testing::openraft::impls::leader_id_adv::LeaderId;
use actix_memberlist_raft::internal::testing::openraft::{self, EntryPayload, LogId, Membership};
use actix_memberlist_raft::internal::testing::start_here;
use actix_memberlist_raft::internal::testing::{Command, Node, encode};
use actix_memberlist_raft::{Raft, RaftError, Role, Rows, StateMachine, Status, Voter};
use bytes::Bytes;
use memberlist_tests::campaign::put;
use memberlist_tests::{World, addr, ms, secs, seed};
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::time::{Instant, sleep};

use crate::disk::Disk;

/// A timeout that is longer than an election.
pub const TIMEOUT: Duration = secs(5);

/// One instance of a node, with its application tasks.
pub struct Process<S> {
    pub node: Cluster,
    pub raft: Raft<S>,
    pub program: TaskSet,
    pub voter: Option<Voter>,
}

pub struct Group<S = Rows> {
    pub world: World,
    pub initial_voters: Vec<String>,
    /// The latest instance of each node.
    pub processes: Vec<Process<S>>,
    pub disks: Vec<Disk>,
    pub log_size: usize,
    pub rng: Xoshiro256PlusPlus,
}

pub fn name(i: usize) -> String {
    format!("n{i:03}")
}

impl<S: StateMachine> Group<S> {
    /// Starts a cluster of `voters + others` nodes without starting any voter.
    pub async fn new(seed: u64, voters: usize, others: usize) -> Self {
        Self::with(seed, voters, others, |builder| builder).await
    }

    /// Like [`new`](Self::new), but changes the settings of the nodes. The changes do not survive a restart.
    pub async fn with(
        seed: u64,
        voters: usize,
        others: usize,
        configure: impl Fn(ClusterBuilder) -> ClusterBuilder,
    ) -> Self {
        let mut group = Self {
            world: World::new(seed, Config::lan()).unrecorded(),
            initial_voters: (0..voters).map(name).collect(),
            processes: Vec::new(),
            disks: (0..voters + others).map(|_| Disk::default()).collect(),
            log_size: 4 << 20,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
        };
        for i in 0..voters + others {
            group.start_node(i, configure(group.world.builder(i))).await;
        }
        group
    }

    /// Starts a group that has a leader, plus one node without a voter for the [`client`](Self::client).
    pub async fn bootstrapped(seed: u64, voters: usize) -> Self {
        let mut group = Self::new(seed, voters, 1).await;
        group.bootstrap().await;
        group
    }

    pub async fn bootstrap(&mut self) {
        for i in 0..self.initial_voters.len() {
            self.start_voter(i).await;
        }
        self.settle().await;
    }

    pub async fn start_node(&mut self, i: usize, builder: ClusterBuilder) {
        let seeds: Vec<_> = (0..self.disks.len()).map(seed).collect();
        let node = builder.seeds(seeds.join(",")).start().await.unwrap();
        let raft = Raft::new(&node, &self.initial_voters);
        put(&mut self.processes, i, Process { node, raft, program: TaskSet::start(), voter: None });
    }

    pub async fn start_voter(&mut self, i: usize) {
        let process = &mut self.processes[i];
        let disk = self.disks[i].clone();
        let builder = process.raft.voter("simulated").log_size(self.log_size);
        let start = start_here(builder, move || disk.connect());
        process.voter = Some(process.program.run(start).await.unwrap().unwrap());
    }

    /// Restarts a killed node from its disk.
    pub async fn restart(&mut self, i: usize) {
        self.start_node(i, self.world.builder(i)).await;
        self.start_voter(i).await;
    }

    /// Cuts the power of a node.
    pub async fn kill(&mut self, i: usize) {
        let process = &self.processes[i];
        process.program.set_paused(true);
        self.disks[i].cut_power(&mut self.rng);
        self.world.network.continue_process(addr(i));
        process.node.shutdown().await;
        process.program.kill();
    }

    /// Pauses a process, like SIGSTOP, or resumes it.
    pub fn set_stopped(&self, i: usize, is_stopped: bool) {
        self.processes[i].program.set_paused(is_stopped);
        if is_stopped {
            self.world.network.stop(addr(i));
        } else {
            self.world.network.continue_process(addr(i));
        }
    }

    /// Returns the Raft handle of the last node.
    pub fn client(&self) -> Raft<S> {
        self.processes.last().unwrap().raft.clone()
    }

    pub async fn status(&self) -> Status {
        self.client().voters().status(ms(50)).await
    }

    /// Waits up to two minutes for the status to satisfy `predicate`.
    pub async fn until(&self, predicate: impl Fn(&Status) -> bool) -> Status {
        let start = Instant::now();
        loop {
            let status = self.status().await;
            if predicate(&status) {
                return status;
            }
            assert!(start.elapsed() < secs(120), "timed out waiting for the status: {status:#?}");
            sleep(ms(100)).await;
        }
    }

    /// Waits until there is a leader, and all other voters follow it and have applied its log.
    pub async fn settle(&self) -> Status {
        self.until(is_settled).await
    }

    /// Waits until there is a leader, and returns its index.
    pub async fn leader(&self) -> usize {
        let status = self.until(|status| status.leader.is_some()).await;
        let name = status.leader.unwrap();
        name.strip_prefix('n').unwrap().parse().unwrap()
    }

    /// Returns the indexes of the leader and the two followers in a group of three.
    pub async fn roles(&self) -> [usize; 3] {
        let leader = self.leader().await;
        [leader, (leader + 1) % 3, (leader + 2) % 3]
    }
}

fn is_settled(status: &Status) -> bool {
    let mut voters = status.voters.iter().filter(|voter| voter.lag.is_some());
    let are_up_to_date = voters.all(|voter| {
        let has_applied_log = voter.log.is_some_and(|log| log.applied == Some(log.last));
        matches!(voter.role, Role::Leader | Role::Follower) && voter.lag == Some(0) && has_applied_log
    });
    status.leader.is_some() && are_up_to_date
}

pub async fn read(raft: &Raft<Rows>, key: &str) -> Result<(u64, Bytes), RaftError> {
    raft.read(&key.to_owned(), TIMEOUT).await
}

pub async fn swap(
    raft: &Raft<Rows>,
    key: &str,
    number: u64,
    value: impl Into<Bytes>,
) -> Result<bool, RaftError> {
    raft.write(&CompareAndSwap(key.to_owned(), number, value.into()), TIMEOUT).await.map(Option::unwrap)
}

pub type Entry = openraft::Entry<LeaderId<u64, u64>, EntryPayload<Command, Membership<u64, Node>>>;

/// Returns a log entry that voter 1 wrote in term 1. Its command has a value of `len` bytes.
pub fn entry(index: u64, len: usize) -> Entry {
    let command = CompareAndSwap("a".to_owned(), index, vec![index as u8; len].into());
    Entry {
        log_id: LogId::new(LeaderId { term: 1, node_id: 1 }, index),
        payload: EntryPayload::Normal(Command(encode(&command).unwrap())),
    }
}

/// Returns the problem that voter `i` reports, or an empty string.
pub fn problem(status: &Status, i: usize) -> &str {
    status
        .voters
        .iter()
        .find(|voter| voter.name == name(i))
        .and_then(|voter| voter.problem.as_deref())
        .unwrap_or("")
}

/// Asserts that the result is an error whose message contains `expected`.
#[track_caller]
pub fn assert_error_contains<T: std::fmt::Debug>(result: Result<T, impl ToString>, expected: &str) {
    let message = result.map_err(|error| error.to_string()).unwrap_err();
    assert!(message.contains(expected), "{message}");
}
