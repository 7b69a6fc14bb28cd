//! Checks that histories of reads and compare-and-swaps are linearizable under seeded random faults.
//!
//! A seed determines the faults and the calls but not openraft's election timeouts, so runs are not exactly
//! reproducible.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::network::memory::Link;
use actix_memberlist_raft::RowChange::CompareAndSwap;
use actix_memberlist_raft::{Raft, RaftError, Rows};
use memberlist_tests::campaign::{by_tier, narrate, seeds, spawn};
use memberlist_tests::{addr, ms, paused, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;
use tokio::time::sleep;

use crate::disk::Disk;
use crate::group::{Group, read};

const KEYS: [&str; 2] = ["a", "b"];

/// A value lists the ids of all swaps that produced it, so the final value shows which swaps took effect.
type Value = Vec<u16>;

#[derive(Clone, Debug)]
enum Operation {
    Read { number: u64, value: Value },
    Swap { number: u64, value: Value, is_swapped: bool },
}

/// The sequential model of one row: a value, and a version number that each successful swap increments.
struct Register;

impl Specification for Register {
    type State = (u64, Value);
    type Operation = Operation;

    fn init() -> Self::State {
        (0, Value::new())
    }

    fn apply(operation: &Operation, state: &Self::State) -> (bool, Self::State) {
        let (current_number, current_value) = state;
        match operation {
            Operation::Read { number, value } => {
                (number == current_number && value == current_value, state.clone())
            }
            Operation::Swap { number, value, is_swapped: true } => {
                (number == current_number, (number + 1, value.clone()))
            }
            Operation::Swap { number, is_swapped: false, .. } => (number != current_number, state.clone()),
        }
    }
}

/// A call, with the logical times of its start and its response.
#[derive(Debug)]
struct Call {
    key: &'static str,
    operation: Operation,
    start: u64,
    /// `None` if the outcome is unknown, so that the call may take effect at any later time.
    end: Option<u64>,
}

/// The calls of all clients, on a common logical clock.
#[derive(Clone, Default)]
struct Calls {
    all: Rc<RefCell<Vec<Call>>>,
    clock: Rc<Cell<u64>>,
    is_over: Rc<Cell<bool>>,
}

fn ids(bytes: &[u8]) -> Value {
    bytes.chunks(2).map(|id| u16::from_le_bytes([id[0], id[1]])).collect()
}

impl Calls {
    fn tick(&self) -> u64 {
        self.clock.replace(self.clock.get() + 1)
    }

    /// Issues reads, and swaps based on the last value seen, until the run ends.
    async fn make(self, raft: Raft<Rows>, seed: u64) {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut last_seen = [Register::init(), Register::init()];
        while !self.is_over.get() {
            sleep(ms(rng.random_range(0..500))).await;

            let index = rng.random_range(0..2);
            let key = KEYS[index];
            let timeout = ms(rng.random_range(50..3000));
            let call = if rng.random_bool(0.45) {
                self.read(&raft, key, &mut last_seen[index], timeout).await
            } else {
                self.swap(&raft, key, &mut last_seen[index], timeout).await
            };
            if let Some(call) = call {
                self.all.borrow_mut().push(call);
            }
        }
    }

    /// Reads a key into `last_seen`. Returns `None` if the read fails.
    async fn read(
        &self,
        raft: &Raft<Rows>,
        key: &'static str,
        last_seen: &mut (u64, Value),
        timeout: Duration,
    ) -> Option<Call> {
        let start = self.tick();
        let (number, bytes) = raft.read(&key.to_owned(), timeout).await.ok()?;
        let end = Some(self.tick());

        let value = ids(&bytes);
        *last_seen = (number, value.clone());
        Some(Call { key, operation: Operation::Read { number, value }, start, end })
    }

    /// Tries to append this call's id, which is its start time, to the value in `last_seen`. Returns `None` if
    /// the error guarantees that the swap has no effect.
    async fn swap(
        &self,
        raft: &Raft<Rows>,
        key: &'static str,
        last_seen: &mut (u64, Value),
        timeout: Duration,
    ) -> Option<Call> {
        let start = self.tick();
        let (number, mut value) = last_seen.clone();
        value.push(start as u16);
        let bytes = value.iter().flat_map(|id| id.to_le_bytes()).collect();

        let result = raft.write(&CompareAndSwap(key.to_owned(), number, bytes), timeout).await;
        let (is_swapped, end) = match result {
            Ok(is_swapped) => (is_swapped.unwrap(), Some(self.tick())),
            Err(RaftError::Unknown(_)) => (true, None),
            // If this write takes effect anyway, the history cannot explain the value and the check fails.
            Err(_) => return None,
        };

        if is_swapped && end.is_some() {
            *last_seen = (number + 1, value.clone());
        }
        Some(Call { key, operation: Operation::Swap { number, value, is_swapped }, start, end })
    }

    /// Appends a final read to each key's history, and checks the histories.
    async fn are_linearizable(&self, raft: &Raft<Rows>) -> bool {
        let mut are_linearizable = true;
        for key in KEYS {
            let start = self.tick();
            let (number, bytes) = read(raft, key).await.unwrap();
            let end = Some(self.tick());
            let final_value = ids(&bytes);
            let operation = Operation::Read { number, value: final_value.clone() };
            self.all.borrow_mut().push(Call { key, operation, start, end });

            let history = self.history(key, &final_value);
            are_linearizable &= WGLChecker::<Register>::is_linearizable(history);
        }
        are_linearizable
    }

    /// Returns the starts and responses of the calls on one key, in order of time.
    fn history(&self, key: &str, final_value: &[u16]) -> History<Operation> {
        // Drop unanswered swaps that had no effect, because each doubles the checker's work.
        let is_relevant = |call: &&Call| call.end.is_some() || final_value.contains(&(call.start as u16));
        let all_calls = self.all.borrow();
        let calls = all_calls.iter().filter(|call| call.key == key).filter(is_relevant);

        let mut actions = Vec::new();
        for (process, call) in calls.enumerate() {
            let end = call.end.unwrap_or(u64::MAX);
            actions.push((call.start, process, Action::Call(call.operation.clone())));
            actions.push((end, process, Action::Response(call.operation.clone())));
        }
        actions.sort_by_key(|(time, ..)| *time);
        History::from_actions(actions.into_iter().map(|(_, process, action)| (process, action)).collect())
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// A power cut of some voters in the middle of their writes, and a restart from their disks.
    Kill,
    KillAll,
    /// A power cut of one voter, which restarts with an empty disk.
    LoseDisk,
    Freeze,
    /// A partition among the voters. The clients reach both sides.
    Cut,
    /// A one-way partition: some voters can send to the other voters, but receive nothing from them.
    OneWayPartition,
    /// Some voters and one client are partitioned from the rest.
    Partition,
    /// Lost datagrams and segments, and connection resets.
    Loss,
}

const FAULTS: [Fault; 8] = {
    use Fault::*;
    [Kill, KillAll, LoseDisk, Freeze, Cut, OneWayPartition, Partition, Loss]
};

/// Injects a fault, and heals it after a random duration.
async fn inject(group: &mut Group, fault: Fault) {
    let voter_count = group.initial_voters.len();
    let voters = shuffled_voters(group).await;
    let victim_count = match fault {
        Fault::KillAll => voter_count,
        Fault::LoseDisk => 1,
        _ => group.rng.random_range(1..=voter_count / 2 + 1),
    };
    let (victims, others) = voters.split_at(victim_count);
    let duration = ms(group.rng.random_range(100..4000));
    narrate(|| format!("{fault:?} {victims:?} for {duration:?}"));

    let network = group.world.network.clone();
    match fault {
        Fault::Kill | Fault::KillAll => {
            kill_during_writes(group, victims).await;
            sleep(duration).await;
            for victim in victims {
                group.restart(*victim).await;
            }
            return;
        }
        Fault::LoseDisk => {
            // Losing a second disk before the previous voter has been replaced would lose the quorum.
            group.settle().await;
            kill_during_writes(group, victims).await;
            sleep(duration).await;
            for victim in victims {
                group.disks[*victim] = Disk::default();
                group.restart(*victim).await;
            }
            return;
        }
        Fault::Freeze => {
            for victim in victims {
                group.set_stopped(*victim, true);
            }
        }
        Fault::Cut => network.partition(&addrs(victims), &addrs(others)),
        Fault::OneWayPartition => {
            for other in others {
                for victim in victims {
                    network.cut(addr(*other), addr(*victim));
                }
            }
        }
        Fault::Partition => {
            // The two nodes of the clients follow the voters.
            let victims_side = [victims, &[voter_count]].concat();
            let other_side = [others, &[voter_count + 1]].concat();
            network.partition(&addrs(&victims_side), &addrs(&other_side));
        }
        Fault::Loss => {
            network.set_default(Link { loss: 0.2, segment_loss: 0.1, reset: 0.02, ..Link::default() });
        }
    }
    sleep(duration).await;

    for victim in victims {
        group.set_stopped(*victim, false);
    }
    network.set_default(Link::default());
    network.heal();
}

/// Returns the indexes of the voters in random order, but usually with the leader first.
async fn shuffled_voters(group: &mut Group) -> Vec<usize> {
    let mut voters: Vec<_> = (0..group.initial_voters.len()).collect();
    voters.shuffle(&mut group.rng);
    if let Some(leader) = group.status().await.leader
        && group.rng.random_bool(0.7)
    {
        voters.sort_by_key(|i| group.initial_voters[*i] != leader);
    }
    voters
}

/// Lets each victim's disk fail after a random number of operations, and kills the victims a little later.
async fn kill_during_writes(group: &mut Group, victims: &[usize]) {
    for victim in victims {
        group.disks[*victim].medium().ops_until_power_cut = Some(group.rng.random_range(0..40));
    }
    sleep(ms(group.rng.random_range(0..800))).await;
    for victim in victims {
        group.kill(*victim).await;
    }
}

fn addrs(nodes: &[usize]) -> Vec<SocketAddr> {
    nodes.iter().copied().map(addr).collect()
}

/// Runs clients on two nodes while injecting the faults. Returns the number of successful swaps, or `None` if
/// the history is not linearizable.
async fn run(mut group: Group, faults: &[Fault]) -> Option<u64> {
    let calls = Calls::default();
    let mut clients = Vec::new();
    for client_node in [0, 0, 0, 1, 1, 1] {
        let node = &group.processes[group.initial_voters.len() + client_node].node;
        // Each client has its own handle, so that clients can cache different leaders.
        let raft = Raft::new(node, &group.initial_voters);
        let seed = group.rng.random();
        clients.push(spawn(calls.clone().make(raft, seed)));
    }

    for fault in faults {
        sleep(ms(group.rng.random_range(0..2500))).await;
        inject(&mut group, *fault).await;
    }
    calls.is_over.set(true);
    futures_util::future::try_join_all(clients).await.unwrap();
    group.settle().await;

    let are_linearizable = calls.are_linearizable(&group.client()).await;
    narrate(|| calls.all.borrow().iter().map(|call| format!("\n{call:?}")).collect());
    let (swaps_of_a, _) = read(&group.client(), "a").await.unwrap();
    let (swaps_of_b, _) = read(&group.client(), "b").await.unwrap();
    are_linearizable.then_some(swaps_of_a + swaps_of_b)
}

#[test]
fn histories_are_linearizable_under_all_faults() {
    let runs = seeds(0..by_tier(1, 4, 4)).run(|seed| {
        let result = paused(async {
            let mut group = Group::new(seed, if seed % 3 == 2 { 5 } else { 3 }, 2).await;
            // About twenty entries, so that restarted voters need a snapshot.
            group.log_size = 6000;
            group.bootstrap().await;
            let mut faults = FAULTS;
            faults.shuffle(&mut group.rng);
            run(group, &faults).await
        });
        result.expect("the history should be linearizable")
    });

    let swaps: u64 = runs.iter().sum();
    eprintln!("{swaps} swaps took effect");
    assert!(swaps >= 5 * runs.len() as u64, "too few swaps succeeded for a meaningful check");
}

#[test]
fn history_on_disks_that_ignore_flushes_is_not_linearizable() {
    paused(async {
        let mut group: Group = Group::bootstrapped(0, 3).await;
        let calls = Calls::default();
        for disk in &group.disks {
            disk.medium().ignores_flushes = true;
        }

        let client = spawn(calls.clone().make(group.client(), 0));
        sleep(secs(3)).await;
        calls.is_over.set(true);
        client.await.unwrap();
        assert!(calls.are_linearizable(&group.client()).await);

        for i in 0..3 {
            group.kill(i).await;
        }
        for i in 0..3 {
            group.restart(i).await;
        }
        group.settle().await;
        assert!(!calls.are_linearizable(&group.client()).await);
    });
}
