//! Accounts under seeded random faults. The invariants are:
//!
//! - Storage accepts no write whose fencing token is lower than a token that it has seen.
//! - No request starts twice, or after it was reported as not executed (`Never`).
//! - Every request finishes by its deadline.
//! - Two fenced actors of one key never run concurrently.
//! - After the faults end, each key has one actor, which has the correct balance.

use std::collections::BTreeSet;
use std::panic::catch_unwind;
use std::rc::Rc;

use memberlist_tests::campaign::{by_tier, narrate, seeds, spawn};
use memberlist_tests::{addr, ms, paused, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use tokio::time::{Duration, Instant, sleep};

use super::account::Balance;
use super::bank::{BOTH_MODES, Bank, PlacementMode, keys};
use super::lease_store::Condition;
use super::storage::FencingBug;

const KEYS: usize = 12;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Stop,
    Partition,
    InboundBlocked,
    Churn,
    DifferentViews,
    NeverStops,
    PanicsWhileLoading,
    Register,
    FullQueue,
}

const FAULTS: [Fault; 10] = {
    use Fault::*;
    [
        Kill,
        Stop,
        Partition,
        InboundBlocked,
        Churn,
        DifferentViews,
        NeverStops,
        PanicsWhileLoading,
        Register,
        FullQueue,
    ]
};

struct Run {
    bank: Bank,
    rng: Xoshiro256PlusPlus,
    /// Whether the nodes keep sending requests.
    asks: Rc<std::cell::Cell<bool>>,
    /// The requests that may miss their deadlines because their callers were paused or killed.
    excused: BTreeSet<usize>,
}

impl Run {
    fn millis(&mut self, range: std::ops::Range<u64>) -> Duration {
        ms(self.rng.random_range(range))
    }

    async fn pass(&mut self, range: std::ops::Range<u64>) {
        sleep(self.millis(range)).await;
    }

    fn any_node(&mut self) -> usize {
        *self.bank.running().choose(&mut self.rng).expect("at least one node should be running")
    }

    /// Makes node `i` send requests to accounts for as long as it runs.
    fn ask_from(&mut self, i: usize) {
        let (process, asks) = (self.bank.processes[i].clone(), self.asks.clone());
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(self.rng.random());
        self.bank.processes[i].program.spawn(async move {
            while asks.get() {
                let within = ms(*[200, 2000, 15_000].choose(&mut rng).unwrap());
                let number = rng.random_range(0..KEYS);
                let key = format!("user-{number}");
                // A third of the accounts are mostly read, so that their actors write long after their start.
                if number % 3 == 2 && rng.random_range(0..10) > 0 {
                    spawn(process.accounts.at(&key).ask(&Balance, within));
                } else {
                    spawn(process.deposit(&key, within));
                }
                sleep(ms(rng.random_range(1..800))).await;
            }
        });
    }

    async fn start(&mut self, nodes: Vec<usize>) {
        narrate(|| format!("start {nodes:?}"));
        self.bank.start(nodes.clone()).await;
        nodes.into_iter().for_each(|i| self.ask_from(i));
    }

    fn excuse_open_requests(&mut self) {
        let ledger = self.bank.ledger.borrow();
        self.excused.extend((0..ledger.requests.len()).filter(|id| ledger.requests[*id].result.is_none()));
    }

    async fn end(&mut self, i: usize, is_planned: bool) {
        narrate(|| format!("{i} {}", if is_planned { "leaves" } else { "is killed" }));
        if is_planned {
            self.bank.leave(i).await
        } else {
            self.bank.kill(i).await
        }
        self.excuse_open_requests();
    }

    /// Delays the next storage statements of a node, sometimes until another node owns its keys.
    async fn delay_storage(&mut self, i: usize) {
        let delay = if self.rng.random() { self.millis(10..600) } else { self.millis(600..14_000) };
        self.bank.processes[i].branch.faults.storage_delay.set(delay);
        let process = self.bank.processes[i].clone();
        self.bank.processes[i].program.spawn(async move {
            keys(KEYS).for_each(|key| drop(spawn(process.deposit(&key, secs(2)))));
        });
        self.pass(0..1000).await;
        self.bank.processes[i].branch.faults.storage_delay.set(Duration::ZERO);
    }

    fn set_condition(&mut self, nodes: &[usize], condition: Condition) {
        narrate(|| format!("the lease store is {condition:?} for {nodes:?}"));
        nodes.iter().for_each(|i| self.bank.processes[*i].lease_store.condition.set(condition));
    }

    /// Causes a planned move by adding or replacing a node.
    async fn move_keys(&mut self, spared: &[usize]) {
        let i = self.any_node();
        if self.bank.running().len() < 3 || spared.contains(&i) || self.rng.random() {
            return self.start(vec![self.bank.processes.len()]).await;
        }
        self.end(i, true).await;
        self.pass(0..1500).await;
        self.start(vec![i]).await;
    }

    async fn inject(&mut self, fault: Fault) {
        let (i, network) = (self.any_node(), self.bank.world.network.clone());
        let mut running = self.bank.running();
        running.shuffle(&mut self.rng);
        let (side, other) = running.split_at(self.rng.random_range(1..running.len()));
        narrate(|| format!("{fault:?}: {i}, {side:?} and {other:?}"));
        match fault {
            Fault::Kill => {
                self.delay_storage(i).await;
                self.end(i, false).await;
                self.pass(0..12_000).await;
                self.start(vec![i]).await;
            }
            Fault::Stop => {
                self.delay_storage(i).await;
                self.bank.set_stopped(i, true);
                self.excuse_open_requests();
                self.pass(500..25_000).await;
                narrate(|| format!("{i} resumes"));
                self.bank.set_stopped(i, false);
            }
            Fault::Partition => {
                self.delay_storage(side[0]).await;
                let addrs = |nodes: &[usize]| nodes.iter().copied().map(addr).collect::<Vec<_>>();
                network.partition(&addrs(side), &addrs(other));
                for nodes in [side, other] {
                    let condition =
                        *[Condition::Good, Condition::Good, Condition::Silent, Condition::Refused]
                            .choose(&mut self.rng)
                            .unwrap();
                    self.set_condition(nodes, condition);
                }
                self.pass(1000..40_000).await;
            }
            Fault::InboundBlocked => {
                running.iter().filter(|from| **from != i).for_each(|from| network.cut(addr(*from), addr(i)));
                let condition = *[Condition::Good, Condition::Silent].choose(&mut self.rng).unwrap();
                self.set_condition(&[i], condition);
                self.pass(1000..30_000).await;
            }
            Fault::Churn => {
                let first = self.bank.processes.len();
                let new: Vec<_> = (first..first + *[2, 3, 10].choose(&mut self.rng).unwrap()).collect();
                self.start(new.clone()).await;
                for old in running.iter().chain(new.iter().skip(4)) {
                    self.pass(0..1500).await;
                    self.end(*old, true).await;
                }
            }
            Fault::DifferentViews => {
                // These two nodes learn of the next change late, and only through other nodes.
                network.partition(&[addr(side[0])], &[addr(other[0])]);
                self.move_keys(&[]).await;
                self.pass(0..8000).await;
            }
            Fault::NeverStops => {
                running.iter().for_each(|i| self.bank.processes[*i].branch.faults.never_stops.set(true));
                self.move_keys(&[]).await;
                self.pass(0..6000).await;
            }
            Fault::PanicsWhileLoading => {
                self.move_keys(&[]).await;
                self.bank
                    .processes
                    .iter()
                    .for_each(|process| process.branch.faults.panics_for.set(Some('1')));
                self.pass(1000..8000).await;
            }
            Fault::Register => {
                let conditions = [
                    Condition::Slow(self.millis(100..3000)),
                    Condition::Refused,
                    Condition::Silent,
                    Condition::OutcomeUnknown,
                    Condition::Stale,
                ];
                let condition = *conditions.choose(&mut self.rng).unwrap();
                let nodes = if self.rng.random() { side } else { &running };
                self.set_condition(nodes, condition);
                // Keys move away and back while some nodes cannot read the lease store.
                for _ in 0..self.rng.random_range(0..3) {
                    self.move_keys(nodes).await;
                    self.pass(0..3000).await;
                }
                self.pass(0..20_000).await;
            }
            Fault::FullQueue => {
                let sender = self.bank.processes[i].clone();
                let count = *[100, 100, 100, 4300].choose(&mut self.rng).unwrap();
                self.bank.processes[i].program.spawn(async move {
                    (0..count).for_each(|_| drop(spawn(sender.deposit("user-0", secs(1)))));
                });
                self.move_keys(&[i]).await;
                self.pass(0..300).await;
                if self.rng.random() && self.bank.running().len() > 2 {
                    self.end(i, true).await;
                } else {
                    running.iter().for_each(|to| network.reset_streams(addr(i), addr(*to)));
                }
            }
        }
        narrate(|| "the fault ends".into());
        network.heal();
        for process in &self.bank.processes {
            process.lease_store.condition.set(Condition::Good);
            process.branch.faults.never_stops.set(false);
            process.branch.faults.panics_for.set(None);
        }
    }

    /// Checks that every request finished by its deadline, and that every key has recovered.
    async fn check_recovery(&mut self) {
        self.asks.set(false);
        let begin = Instant::now();
        let running = self.bank.running();
        let has_recovered = |bank: &Bank| {
            let sees_all = |i: &usize| bank.processes[*i].node.view().alive_count() == running.len();
            let hosts =
                |i: &usize| bank.processes[*i].accounts.stats().is_some_and(|stats| stats.open_slots > 0);
            running.iter().all(|i| sees_all(i) && hosts(i)) && bank.open_slots() == 1024
        };
        while !has_recovered(&self.bank) || begin.elapsed() < secs(16) {
            assert!(
                begin.elapsed() < secs(200),
                "the cluster has not recovered: {} slots are open",
                self.bank.open_slots()
            );
            sleep(secs(1)).await;
        }
        for (id, request) in self.bank.ledger.borrow().requests.iter().enumerate() {
            let is_in_time = request.result.as_ref().is_some_and(|(at, _)| *at <= request.deadline + ms(2));
            assert!(is_in_time || self.excused.contains(&id), "request {id} missed its deadline");
        }
        narrate(|| "the cluster has recovered".into());
        // Just after a partition heals, a link may still be in its reconnect backoff.
        let outdated = || keys(KEYS).find_map(|key| self.bank.ledger.borrow().outdated(&key).cloned());
        let told = self.bank.world.wait_until(secs(10), |_| outdated().is_none()).await;
        assert!(told.is_some(), "{:?} was not replaced", outdated());
        for key in keys(KEYS) {
            let from = self.any_node();
            let process = &self.bank.processes[from];
            let mut balance = process.deposit(&key, secs(30)).await;
            // With best-effort placement, a delayed statement or a terminated process may have raised the
            // fence.
            if balance == Ok(None) && self.bank.mode == PlacementMode::BestEffort {
                balance = process.deposit(&key, secs(1)).await;
            }
            let stored = self.bank.storage.tables.borrow().rows.get(&key).map(|row| row.balance);
            assert_eq!(balance, Ok(stored), "{key} from {from}");
            let ledger = self.bank.ledger.borrow();
            let live: Vec<_> = ledger.starts[&key].iter().filter(|start| start.end.is_none()).collect();
            assert_eq!(live.len(), 1, "{key}: {live:?}");
        }
    }
}

/// Runs one seed. Even seeds use best-effort placement, and odd seeds use fenced placement.
async fn run(seed: u64, bug: Option<FencingBug>) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let (mode, n) = (BOTH_MODES[seed as usize % 2], rng.random_range(2..=6));
    let bank = Bank::with_bug(seed, mode, n, bug).await;
    let mut run = Run { bank, rng, asks: Rc::new(true.into()), excused: BTreeSet::new() };
    narrate(|| format!("{mode:?} on {n} nodes"));
    (0..n).for_each(|i| run.ask_from(i));
    for _ in 0..run.rng.random_range(1..=4) {
        run.pass(0..6000).await;
        let fault = *FAULTS.choose(&mut run.rng).unwrap();
        let is_planned = matches!(fault, Fault::Churn | Fault::NeverStops | Fault::PanicsWhileLoading);
        run.bank.ledger.borrow_mut().is_exclusive &= is_planned || mode == PlacementMode::Fenced;
        run.inject(fault).await;
    }
    run.check_recovery().await;
    run.bank.check();
    for i in run.bank.running() {
        run.bank.kill(i).await;
    }
}

#[test]
fn accounts_keep_their_guarantees_under_faults() {
    seeds(0..by_tier(6, 6, 200)).run(|seed| paused(run(seed, None)));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs several dozen seeds")]
fn fencing_bugs_are_detected_with_fenced_placement() {
    for bug in [FencingBug::FenceNotCompared, FencingBug::FenceRaisedAtFirstWrite] {
        let is_caught = |seed: u64| {
            let failure = catch_unwind(|| paused(run(seed, Some(bug)))).err();
            failure.is_some_and(|why| {
                why.downcast_ref::<String>().is_some_and(|why| why.contains("stale writes"))
            })
        };
        assert!((1..400).step_by(2).any(is_caught), "{bug:?}");
    }
}
