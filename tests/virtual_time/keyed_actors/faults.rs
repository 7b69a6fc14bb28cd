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

/// The nodes on which a fault may act. Each fault uses only the fields that it needs.
struct Targets<'a> {
    /// One of the running nodes.
    node: usize,
    /// All running nodes, in random order.
    running: &'a [usize],
    /// A part of `running`. Neither this part nor the rest, `other_side`, is empty.
    side: &'a [usize],
    other_side: &'a [usize],
}

/// The state of one seed's run.
struct Run {
    bank: Bank,
    rng: Xoshiro256PlusPlus,
    /// Whether the nodes keep sending requests.
    is_traffic_on: Rc<std::cell::Cell<bool>>,
    /// The requests that may miss their deadlines because their callers were paused or killed.
    excused: BTreeSet<usize>,
}

impl Run {
    fn random_duration(&mut self, millis: std::ops::Range<u64>) -> Duration {
        ms(self.rng.random_range(millis))
    }

    /// Sleeps for a random time.
    async fn wait(&mut self, millis: std::ops::Range<u64>) {
        sleep(self.random_duration(millis)).await;
    }

    fn choose<T: Copy>(&mut self, options: &[T]) -> T {
        *options.choose(&mut self.rng).unwrap()
    }

    fn any_node(&mut self) -> usize {
        *self.bank.running().choose(&mut self.rng).expect("at least one node should be running")
    }

    /// Makes node `i` send requests to accounts for as long as it runs.
    fn send_requests_from(&mut self, i: usize) {
        let process = self.bank.processes[i].clone();
        let is_traffic_on = self.is_traffic_on.clone();
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(self.rng.random());
        self.bank.processes[i].program.spawn(async move {
            while is_traffic_on.get() {
                let timeout = ms(*[200, 2000, 15_000].choose(&mut rng).unwrap());
                let number = rng.random_range(0..KEYS);
                let key = format!("user-{number}");
                // A third of the accounts are mostly read, so that their actors write long after their start.
                if number % 3 == 2 && rng.random_range(0..10) > 0 {
                    spawn(process.accounts.at(&key).ask(&Balance, timeout));
                } else {
                    spawn(process.deposit(&key, timeout));
                }
                sleep(ms(rng.random_range(1..800))).await;
            }
        });
    }

    async fn start(&mut self, nodes: Vec<usize>) {
        narrate(|| format!("start {nodes:?}"));
        self.bank.start(nodes.clone()).await;
        for i in nodes {
            self.send_requests_from(i);
        }
    }

    fn excuse_open_requests(&mut self) {
        let ledger = self.bank.ledger.borrow();
        self.excused.extend((0..ledger.requests.len()).filter(|id| ledger.requests[*id].result.is_none()));
    }

    async fn leave(&mut self, i: usize) {
        narrate(|| format!("{i} leaves"));
        self.bank.leave(i).await;
        self.excuse_open_requests();
    }

    async fn kill(&mut self, i: usize) {
        narrate(|| format!("{i} is killed"));
        self.bank.kill(i).await;
        self.excuse_open_requests();
    }

    /// Delays the next storage statements of a node, sometimes until another node owns its keys.
    async fn delay_storage(&mut self, i: usize) {
        let delay =
            if self.rng.random() { self.random_duration(10..600) } else { self.random_duration(600..14_000) };
        self.bank.processes[i].branch.faults.storage_delay.set(delay);
        let process = self.bank.processes[i].clone();
        self.bank.processes[i].program.spawn(async move {
            for key in keys(KEYS) {
                spawn(process.deposit(&key, secs(2)));
            }
        });

        self.wait(0..1000).await;
        self.bank.processes[i].branch.faults.storage_delay.set(Duration::ZERO);
    }

    fn set_condition(&mut self, nodes: &[usize], condition: Condition) {
        narrate(|| format!("the lease store is {condition:?} for {nodes:?}"));
        for &i in nodes {
            self.bank.processes[i].lease_store.condition.set(condition);
        }
    }

    /// Causes a planned move by adding a node, or by replacing a node that is not in `spared`.
    async fn move_keys(&mut self, spared: &[usize]) {
        let i = self.any_node();
        let must_stay = self.bank.running().len() < 3 || spared.contains(&i);
        if must_stay || self.rng.random() {
            self.start(vec![self.bank.processes.len()]).await;
        } else {
            self.leave(i).await;
            self.wait(0..1500).await;
            self.start(vec![i]).await;
        }
    }

    /// Applies a fault to random nodes, lets it last for a random time, and ends it.
    async fn inject(&mut self, fault: Fault) {
        let node = self.any_node();
        let mut running = self.bank.running();
        running.shuffle(&mut self.rng);
        let side_len = self.rng.random_range(1..running.len());
        let (side, other_side) = running.split_at(side_len);
        narrate(|| format!("{fault:?}: {node}, {side:?} and {other_side:?}"));

        let targets = Targets { node, running: &running, side, other_side };
        match fault {
            Fault::Kill => self.kill_and_restart(node).await,
            Fault::Stop => self.pause_and_resume(node).await,
            Fault::Partition => self.partition(&targets).await,
            Fault::InboundBlocked => self.block_inbound(&targets).await,
            Fault::Churn => self.replace_all(&running).await,
            Fault::DifferentViews => self.move_with_different_views(&targets).await,
            Fault::NeverStops => self.move_actors_that_never_stop(&running).await,
            Fault::PanicsWhileLoading => self.panic_while_loading().await,
            Fault::Register => self.disturb_lease_store(&targets).await,
            Fault::FullQueue => self.fill_queue(&targets).await,
        }
        self.end_fault();
    }

    async fn kill_and_restart(&mut self, i: usize) {
        self.delay_storage(i).await;
        self.kill(i).await;
        self.wait(0..12_000).await;
        self.start(vec![i]).await;
    }

    async fn pause_and_resume(&mut self, i: usize) {
        self.delay_storage(i).await;
        self.bank.set_stopped(i, true);
        self.excuse_open_requests();
        self.wait(500..25_000).await;

        narrate(|| format!("{i} resumes"));
        self.bank.set_stopped(i, false);
    }

    /// Separates the two sides. Each side may also lose the lease store.
    async fn partition(&mut self, targets: &Targets<'_>) {
        self.delay_storage(targets.side[0]).await;
        let addrs = |nodes: &[usize]| nodes.iter().copied().map(addr).collect::<Vec<_>>();
        self.bank.world.network.partition(&addrs(targets.side), &addrs(targets.other_side));

        let conditions = [Condition::Good, Condition::Good, Condition::Silent, Condition::Refused];
        for nodes in [targets.side, targets.other_side] {
            let condition = self.choose(&conditions);
            self.set_condition(nodes, condition);
        }
        self.wait(1000..40_000).await;
    }

    async fn block_inbound(&mut self, targets: &Targets<'_>) {
        for &sender in targets.running {
            if sender != targets.node {
                self.bank.world.network.cut(addr(sender), addr(targets.node));
            }
        }
        let condition = self.choose(&[Condition::Good, Condition::Silent]);
        self.set_condition(&[targets.node], condition);
        self.wait(1000..30_000).await;
    }

    /// Starts several nodes. Then the old nodes leave, and so do all new nodes but the first four.
    async fn replace_all(&mut self, old_nodes: &[usize]) {
        let first = self.bank.processes.len();
        let count = self.choose(&[2, 3, 10]);
        let new_nodes: Vec<_> = (first..first + count).collect();
        self.start(new_nodes.clone()).await;

        let surplus = new_nodes.iter().skip(4);
        for &i in old_nodes.iter().chain(surplus) {
            self.wait(0..1500).await;
            self.leave(i).await;
        }
    }

    async fn move_with_different_views(&mut self, targets: &Targets<'_>) {
        // These two nodes learn of the next change late, and only through other nodes.
        self.bank.world.network.partition(&[addr(targets.side[0])], &[addr(targets.other_side[0])]);
        self.move_keys(&[]).await;
        self.wait(0..8000).await;
    }

    async fn move_actors_that_never_stop(&mut self, running: &[usize]) {
        for &i in running {
            self.bank.processes[i].branch.faults.never_stops.set(true);
        }
        self.move_keys(&[]).await;
        self.wait(0..6000).await;
    }

    async fn panic_while_loading(&mut self) {
        self.move_keys(&[]).await;
        for process in &self.bank.processes {
            process.branch.faults.panics_for.set(Some('1'));
        }
        self.wait(1000..8000).await;
    }

    async fn disturb_lease_store(&mut self, targets: &Targets<'_>) {
        let conditions = [
            Condition::Slow(self.random_duration(100..3000)),
            Condition::Refused,
            Condition::Silent,
            Condition::OutcomeUnknown,
            Condition::Stale,
        ];
        let condition = self.choose(&conditions);
        let nodes = if self.rng.random() { targets.side } else { targets.running };
        self.set_condition(nodes, condition);

        // Keys move away and back while some nodes cannot read the lease store.
        for _ in 0..self.rng.random_range(0..3) {
            self.move_keys(nodes).await;
            self.wait(0..3000).await;
        }
        self.wait(0..20_000).await;
    }

    /// Sends a burst of requests to one key while keys move. Then the sender leaves, or its streams break.
    async fn fill_queue(&mut self, targets: &Targets<'_>) {
        let sender = targets.node;
        let process = self.bank.processes[sender].clone();
        let count = self.choose(&[100, 100, 100, 4300]);
        self.bank.processes[sender].program.spawn(async move {
            for _ in 0..count {
                spawn(process.deposit("user-0", secs(1)));
            }
        });
        self.move_keys(&[sender]).await;
        self.wait(0..300).await;

        if self.rng.random() && self.bank.running().len() > 2 {
            self.leave(sender).await;
        } else {
            for &peer in targets.running {
                self.bank.world.network.reset_streams(addr(sender), addr(peer));
            }
        }
    }

    fn end_fault(&self) {
        narrate(|| "the fault ends".into());
        self.bank.world.network.heal();
        for process in &self.bank.processes {
            process.lease_store.condition.set(Condition::Good);
            process.branch.faults.never_stops.set(false);
            process.branch.faults.panics_for.set(None);
        }
    }

    /// Checks that every request finished by its deadline, and that every key has recovered.
    async fn check_recovery(&mut self) {
        self.is_traffic_on.set(false);
        self.wait_for_open_slots().await;
        self.check_deadlines();
        narrate(|| "the cluster has recovered".into());

        // Just after a partition heals, a link may still be in its reconnect backoff.
        let outdated = || keys(KEYS).find_map(|key| self.bank.ledger.borrow().outdated(&key).cloned());
        let replaced_after = self.bank.world.wait_until(secs(10), |_| outdated().is_none()).await;
        assert!(replaced_after.is_some(), "{:?} was not replaced", outdated());

        self.check_balances().await;
    }

    /// Waits until all nodes see each other and host all slots, and until the longest request has expired.
    async fn wait_for_open_slots(&self) {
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
    }

    fn check_deadlines(&self) {
        for (id, request) in self.bank.ledger.borrow().requests.iter().enumerate() {
            let deadline = request.deadline + ms(2);
            let is_in_time = request.result.as_ref().is_some_and(|(finished_at, _)| *finished_at <= deadline);
            assert!(is_in_time || self.excused.contains(&id), "request {id} missed its deadline");
        }
    }

    /// Checks that each key has exactly one actor, whose balance is the stored balance.
    async fn check_balances(&mut self) {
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
    let mode = BOTH_MODES[seed as usize % 2];
    let nodes = rng.random_range(2..=6);
    let bank = Bank::with_bug(seed, mode, nodes, bug).await;
    let mut run = Run { bank, rng, is_traffic_on: Rc::new(true.into()), excused: BTreeSet::new() };
    narrate(|| format!("{mode:?} on {nodes} nodes"));
    for i in 0..nodes {
        run.send_requests_from(i);
    }

    for _ in 0..run.rng.random_range(1..=4) {
        run.wait(0..6000).await;
        let fault = run.choose(&FAULTS);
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
