//! Checks that histories of reads and compare-and-swaps are linearizable under seeded random faults.
//!
//! A seed determines the faults and
//! the calls but not openraft's election timeouts, so runs are not exactly reproducible.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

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

struct Register;

impl Specification for Register {
    type State = (u64, Value);
    type Operation = Operation;

    fn init() -> Self::State {
        (0, Value::new())
    }

    fn apply(operation: &Operation, state: &Self::State) -> (bool, Self::State) {
        match operation {
            Operation::Read { number, value } => ((number, value) == (&state.0, &state.1), state.clone()),
            Operation::Swap { number, value, is_swapped: true } => {
                (*number == state.0, (number + 1, value.clone()))
            }
            Operation::Swap { number, is_swapped: false, .. } => (*number != state.0, state.clone()),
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
        let (mut rng, mut seen) =
            (Xoshiro256PlusPlus::seed_from_u64(seed), [Register::init(), Register::init()]);
        while !self.is_over.get() {
            sleep(ms(rng.random_range(0..500))).await;
            let (k, within, start) = (rng.random_range(0..2), ms(rng.random_range(50..3000)), self.tick());
            let key = KEYS[k];
            let (operation, end) = if rng.random_bool(0.45) {
                let Ok((number, bytes)) = raft.read(&key.to_owned(), within).await else { continue };
                seen[k] = (number, ids(&bytes));
                (Operation::Read { number, value: ids(&bytes) }, Some(self.tick()))
            } else {
                let (number, value) = (seen[k].0, [&seen[k].1[..], &[start as u16]].concat());
                let bytes = value.iter().flat_map(|id| id.to_le_bytes()).collect();
                let (is_swapped, end) =
                    match raft.write(&CompareAndSwap(key.to_owned(), number, bytes), within).await {
                        Ok(is_swapped) => (is_swapped.unwrap(), Some(self.tick())),
                        Err(RaftError::Unknown(_)) => (true, None),
                        // If this write takes effect anyway, the history cannot explain the value and the
                        // check fails.
                        Err(_) => continue,
                    };
                if is_swapped && end.is_some() {
                    seen[k] = (number + 1, value.clone());
                }
                (Operation::Swap { number, value, is_swapped }, end)
            };
            self.all.borrow_mut().push(Call { key, operation, start, end });
        }
    }

    /// Appends a final read to each key's history, and checks the histories.
    async fn are_linearizable(&self, raft: &Raft<Rows>) -> bool {
        let mut are_linearizable = true;
        for key in KEYS {
            let (start, (number, bytes)) = (self.tick(), read(raft, key).await.unwrap());
            let operation = Operation::Read { number, value: ids(&bytes) };
            self.all.borrow_mut().push(Call { key, operation, start, end: Some(self.tick()) });
            let (all, mut actions) = (self.all.borrow(), Vec::new());
            // Drop unanswered swaps that had no effect, because each doubles the checker's work.
            let matters = |call: &&Call| call.end.is_some() || ids(&bytes).contains(&(call.start as u16));
            for (process, call) in all.iter().filter(|call| call.key == key).filter(matters).enumerate() {
                actions.push((call.start, (process, Action::Call(call.operation.clone()))));
                actions.push((
                    call.end.unwrap_or(u64::MAX),
                    (process, Action::Response(call.operation.clone())),
                ));
            }
            actions.sort_by_key(|(at, _)| *at);
            let history = History::from_actions(actions.into_iter().map(|(_, action)| action).collect());
            are_linearizable &= WGLChecker::<Register>::is_linearizable(history);
        }
        are_linearizable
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
    let (n, network) = (group.initial_voters.len(), group.world.network.clone());
    let mut voters: Vec<_> = (0..n).collect();
    voters.shuffle(&mut group.rng);
    // The victims usually include the leader.
    if let Some(leader) = group.status().await.leader.filter(|_| group.rng.random_bool(0.7)) {
        voters.sort_by_key(|i| group.initial_voters[*i] != leader);
    }
    let count = match fault {
        Fault::KillAll => n,
        Fault::LoseDisk => 1,
        _ => group.rng.random_range(1..=n / 2 + 1),
    };
    let ((victims, others), length) = (voters.split_at(count), ms(group.rng.random_range(100..4000)));
    narrate(|| format!("{fault:?} {victims:?} for {length:?}"));
    let addrs =
        |nodes: &[usize], more: &[usize]| nodes.iter().chain(more).map(|i| addr(*i)).collect::<Vec<_>>();
    match fault {
        Fault::Kill | Fault::KillAll | Fault::LoseDisk => {
            if let Fault::LoseDisk = fault {
                // Losing a second disk before the previous voter has been replaced would lose the quorum.
                group.settle().await;
            }
            for i in victims {
                group.disks[*i].medium().ops_until_power_cut = Some(group.rng.random_range(0..40));
            }
            sleep(ms(group.rng.random_range(0..800))).await;
            for i in victims {
                group.kill(*i).await;
            }
            sleep(length).await;
            for i in victims {
                if let Fault::LoseDisk = fault {
                    group.disks[*i] = Disk::default();
                }
                group.restart(*i).await;
            }
            return;
        }
        Fault::Freeze => victims.iter().for_each(|i| group.set_stopped(*i, true)),
        Fault::Cut => network.partition(&addrs(victims, &[]), &addrs(others, &[])),
        Fault::OneWayPartition => {
            others.iter().for_each(|i| victims.iter().for_each(|j| network.cut(addr(*i), addr(*j))))
        }
        Fault::Partition => network.partition(&addrs(victims, &[n]), &addrs(others, &[n + 1])),
        Fault::Loss => {
            network.set_default(Link { loss: 0.2, segment_loss: 0.1, reset: 0.02, ..Link::default() });
        }
    }
    sleep(length).await;
    victims.iter().for_each(|i| group.set_stopped(*i, false));
    network.set_default(Link::default());
    network.heal();
}

/// Runs clients on two nodes while injecting the faults. Returns the number of successful swaps, or `None` if
/// the history is not linearizable.
async fn run(mut group: Group, faults: &[Fault]) -> Option<u64> {
    let (calls, mut clients) = (Calls::default(), Vec::new());
    for i in [0, 0, 0, 1, 1, 1] {
        // Each client has its own handle, so that clients can cache different leaders.
        let raft = Raft::new(&group.processes[group.initial_voters.len() + i].node, &group.initial_voters);
        clients.push(spawn(calls.clone().make(raft, group.rng.random())));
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
    let swaps = read(&group.client(), "a").await.unwrap().0 + read(&group.client(), "b").await.unwrap().0;
    are_linearizable.then_some(swaps)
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
        group.disks.iter().for_each(|disk| disk.medium().ignores_flushes = true);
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
