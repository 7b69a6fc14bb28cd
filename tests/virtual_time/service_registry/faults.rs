//! The registry under seeded random faults. On a few nodes, actors register, claim names, publish, stop and
//! panic. Meanwhile the network is partitioned, streams break, nodes crash, leave and rejoin, and the nodes'
//! internal actors panic. The invariants are:
//!
//! - After the faults end, all nodes hold exactly the entries of the running actors.
//! - A node always drops an instance's entries within a second of seeing it leave or declaring it dead.
//! - All nodes agree on one holder of a claimed name, and the other claimants have been notified of their
//!   loss.
//! - Each watch ends exactly once.
//! - A publisher's messages arrive in order and at most once, and every gap is reported to subscribers.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::testing::Strikes;
use actix_memberlist::{Config, MemberState, NodeId};
use actix_memberlist_services::{Entry, Registration, Services, Topic};
use futures_util::FutureExt;
use memberlist_tests::campaign::{by_tier, narrate, put, seeds, spawn};
use memberlist_tests::faults::cut_for;
use memberlist_tests::{World, addr, ms, paused, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::actors::{Desk, Panic, Quote, Stop};
use super::ledger::{DeliveryStats, EndWatch, Listener, Numbered, SharedLedger, differences};

const TOPIC: &str = "prices";

/// The fail points: an internal actor, and the message at which it panics.
const FAIL_POINTS: [(&str, &str); 8] = [
    ("Delegates", "events"),
    ("Delegates", "serve"),
    ("Delegates", "share"),
    ("Transport", "link"),
    ("Transport", "stream"),
    ("PeerLink", "wanted"),
    ("NodeState", "alive"),
    ("NodeState", "dead"),
];

/// A node with its registry.
struct TestNode {
    id: NodeId,
    services: Services,
    topic: Topic<Numbered>,
    strikes: Strikes,
    stats: Rc<RefCell<DeliveryStats>>,
    _subscribed: Registration,
}

/// A registered actor.
struct Registered {
    on: usize,
    desk: Addr<Desk>,
    registration: Registration,
}

struct Campaign {
    seed: u64,
    rng: Xoshiro256PlusPlus,
    world: World,
    test_nodes: Vec<TestNode>,
    actors: Vec<Registered>,
    watches: Rc<RefCell<Vec<EndWatch>>>,
    /// When each node was first seen holding an entry of an instance that it does not consider a member.
    stale_entries: BTreeMap<(NodeId, String), Instant>,
    /// The number of node starts so far.
    runs: u64,
    shared_ledger: SharedLedger,
}

fn text(entry: &Entry) -> String {
    format!("{} {} of {}", entry.name(), entry.kind(), entry.node())
}

impl Campaign {
    async fn begin(seed: u64) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let nodes = rng.random_range(2..=5);
        let world = World::new(seed, Config::lan()).unrecorded();
        let (test_nodes, actors, watches, stale_entries, shared_ledger) = Default::default();
        let mut this =
            Self { seed, rng, world, test_nodes, actors, watches, stale_entries, runs: 0, shared_ledger };
        for i in 0..nodes {
            this.start(i).await;
        }
        this
    }

    /// Starts or restarts node `i`.
    async fn start(&mut self, i: usize) {
        self.runs += 1;
        let strikes = Strikes::default();
        let seed = self.seed.wrapping_mul(1000).wrapping_add(self.runs);
        // The first node never stops, and the other nodes retry until they have joined it.
        let builder = self.world.builder(i).seed(seed).strikes(strikes.clone()).seeds(["10.0.0.1:7946"]);
        let node = builder.start().await.expect("the node failed to start");
        let id = node.view().local().id.clone();
        let services = Services::start(&node).await.expect("the registry failed to start");
        let (stats, shared_ledger) = (Rc::<RefCell<DeliveryStats>>::default(), self.shared_ledger.clone());
        let present = BTreeMap::new();
        let listener = Listener { at: id.clone(), shared_ledger, stats: stats.clone(), present }.start();
        services.watch("*", listener.clone()).expect("watch failed").detach();
        let topic = services.topic(TOPIC);
        let subscribed = topic.subscribe(listener).expect("subscribe failed");
        let test_node = TestNode { id, services, topic, strikes, stats, _subscribed: subscribed };
        put(&mut self.world.nodes, i, node);
        put(&mut self.test_nodes, i, test_node);
    }

    fn any(&mut self) -> usize {
        self.rng.random_range(0..self.test_nodes.len())
    }

    /// Performs a random application action: registers, claims, stops or watches an actor, or publishes.
    fn act(&mut self) {
        let on = self.any();
        let name = format!("desk/{}", self.rng.random_range(0..5));
        match self.rng.random_range(0..12) {
            0..3 => {
                let desk = Desk(0).start();
                let registration =
                    self.test_nodes[on].services.register::<Quote>(&name, desk.clone()).expect("room");
                narrate(|| format!("{on} registers {name}"));
                self.actors.push(Registered { on, desk, registration });
            }
            3 => {
                let desk = Desk(0).start();
                let claimed = self.test_nodes[on].services.claim::<Quote>("leader", desk.clone());
                narrate(|| format!("{on} claims a name: {claimed:?}"));
                self.actors.extend(claimed.ok().map(|registration| Registered { on, desk, registration }));
            }
            4..7 if !self.actors.is_empty() => {
                let at = self.rng.random_range(0..self.actors.len());
                let Registered { on, desk, registration } = self.actors.swap_remove(at);
                let how = self.rng.random_range(0..3);
                narrate(|| format!("{registration:?} on {on} ends, variant {how}"));
                match how {
                    0 => return drop(registration),
                    1 => desk.do_send(Stop),
                    _ => desk.do_send(Panic),
                }
                // The entry remains until the registry detects that the actor has stopped.
                registration.detach();
            }
            7 => {
                let test_node = &self.test_nodes[on];
                let Some(found) = test_node.services.all::<Quote>(&name).pop() else { return };
                let (watches, entry, ended) = (self.watches.clone(), found.entry().clone(), found.ended());
                let by = test_node.id.clone();
                watches.borrow_mut().push(EndWatch { by, entry, ended: None });
                let at = watches.borrow().len() - 1;
                spawn(async move {
                    let ended = ended.await;
                    watches.borrow_mut()[at].ended = Some(ended);
                });
            }
            _ => {
                let run = self.test_nodes[on].id.run();
                for _ in 0..self.rng.random_range(1..5) {
                    let mut ledger = self.shared_ledger.borrow_mut();
                    let number = ledger.published.entry(run).or_default();
                    *number += 1;
                    drop(self.test_nodes[on].topic.publish(&Numbered(run, *number)).expect("publish failed"));
                }
            }
        }
    }

    /// Injects one random fault.
    async fn inject_fault(&mut self) {
        let (one, n) = (self.any(), self.test_nodes.len());
        let other = (one + self.rng.random_range(1..n)) % n;
        let span = ms(self.rng.random_range(1..30_000));
        let (a, b, network) = (addr(one), addr(other), self.world.network.clone());
        match self.rng.random_range(0..8) {
            0..3 => {
                let both = self.rng.random::<bool>();
                narrate(|| format!("{one} to {other} is cut for {span:?}, both ways: {both}"));
                cut_for(network, a, b, both, span);
            }
            3 => {
                narrate(|| format!("streams between {one} and {other} break"));
                network.reset_streams(a, b);
            }
            4..6 => {
                let fail_point = FAIL_POINTS[self.rng.random_range(0..FAIL_POINTS.len())];
                narrate(|| format!("{fail_point:?} of {one} will panic"));
                self.test_nodes[one].strikes.arm(fail_point);
            }
            6 if one > 0 => {
                narrate(|| format!("{one} leaves, and joins again after {span:?}"));
                let node = self.world.nodes[one].clone();
                let _ = node.leave(secs(2)).await;
                self.pass(span).await;
                // The first node may currently be unreachable.
                while node.join(&["10.0.0.1:7946"]).await.is_err() {
                    self.pass(secs(1)).await;
                }
                let id = node.view().local().id.clone();
                let before = std::mem::replace(&mut self.test_nodes[one].id, id.clone());
                let mut watches = self.watches.borrow_mut();
                watches.iter_mut().filter(|watch| watch.by == before).for_each(|watch| watch.by = id.clone());
            }
            _ if one > 0 => {
                let leaves = self.rng.random::<bool>();
                narrate(|| format!("{one} stops (graceful: {leaves}), and restarts after {span:?}"));
                if leaves {
                    let _ = self.world.nodes[one].leave(secs(2)).await;
                }
                self.world.nodes[one].shutdown().await;
                self.actors.retain(|registered| registered.on != one);
                self.pass(span).await;
                self.start(one).await;
            }
            _ => {}
        }
    }

    /// Advances time, and reports nodes that keep entries of former members.
    async fn pass(&mut self, span: Duration) {
        let end = Instant::now() + span;
        while Instant::now() < end {
            sleep(ms(100).min(end - Instant::now())).await;
            let mut seen = BTreeSet::new();
            for (test_node, node) in self.test_nodes.iter().zip(&self.world.nodes) {
                if !node.is_running() {
                    continue;
                }
                let view = node.view();
                for entry in test_node.services.list("*").expect("invalid pattern") {
                    // A node keeps its own entries, even after it has left.
                    if entry.node().name() == test_node.id.name() {
                        continue;
                    }
                    let member = view.get(entry.node().name());
                    if member.is_some_and(|m| m.id == *entry.node() && m.state.is_present()) {
                        continue;
                    }
                    let key = (test_node.id.clone(), text(&entry));
                    let since = *self.stale_entries.entry(key.clone()).or_insert_with(Instant::now);
                    if since.elapsed() > secs(1) {
                        let fault = format!("stale entry: {} still holds {entry:?}", test_node.id);
                        self.shared_ledger.borrow_mut().faults.push(fault);
                    }
                    seen.insert(key);
                }
            }
            self.stale_entries.retain(|key, _| seen.contains(key));
        }
    }

    /// Ends all faults, and waits until all nodes see each other and hold the expected entries.
    async fn settle(&mut self) {
        narrate(|| "the network heals".into());
        self.world.network.heal();
        self.test_nodes.iter().for_each(|test_node| drop(test_node.strikes.disarm()));
        let n = self.test_nodes.len();
        let healed = Instant::now();
        while !(0..n).all(|i| self.world.all_hold(0..n, i, MemberState::Alive)) {
            if healed.elapsed() > secs(300) {
                let fault = format!("the cluster has not healed: {}", self.world.disagreements(n));
                return self.shared_ledger.borrow_mut().faults.push(fault);
            }
            self.pass(secs(1)).await;
        }
        narrate(|| "membership has converged".into());
        let agreed = Instant::now();
        loop {
            self.pass(secs(1)).await;
            let faults = self.audit();
            if faults.is_empty() {
                return;
            }
            if agreed.elapsed() > secs(60) {
                return self.shared_ledger.borrow_mut().faults.extend(faults);
            }
        }
    }

    /// Returns the violated invariants.
    fn audit(&self) -> Vec<String> {
        let held = |test_node: &TestNode| -> BTreeSet<String> {
            test_node.services.list("*").expect("invalid pattern").iter().map(|entry| text(entry)).collect()
        };
        let all: Vec<_> =
            self.test_nodes.iter().map(|test_node| (test_node.id.clone(), held(test_node))).collect();
        let mut right: BTreeSet<String> = self
            .test_nodes
            .iter()
            .map(|test_node| format!("{TOPIC} numbered/1 of {}", test_node.id))
            .collect();
        right.extend(
            self.actors
                .iter()
                .map(|actor| text(&actor.registration.entry()))
                .filter(|t| !t.starts_with("leader")),
        );
        // All nodes agree on one holder. Every other claimant has been notified of its loss.
        let claims = self.actors.iter().filter(|actor| actor.registration.entry().name() == "leader");
        let holders = claims.filter(|claim| claim.registration.ended().now_or_never().is_none());
        let holders: Vec<_> = holders.map(|holder| text(&holder.registration.entry())).collect();
        let leaders: Vec<_> = all[0].1.iter().filter(|text| text.starts_with("leader")).cloned().collect();
        let mut faults = differences(&all, &right.into_iter().chain(leaders.clone()).collect());
        if leaders != holders || leaders.len() > 1 {
            faults.push(format!(
                "claims: the holders are {leaders:?}, but the active registrations are {holders:?}"
            ));
        }
        for EndWatch { by, entry, ended } in &*self.watches.borrow() {
            let test_node = self.test_nodes.iter().find(|test_node| test_node.id == *by);
            // A local actor survives when the watching node leaves and rejoins as a new instance.
            let is_same = |other: &Arc<Entry>| {
                let is_own = [other.node(), entry.node()].iter().all(|node| node.name() == by.name());
                other.number() == entry.number() && (is_own || other.node() == entry.node())
            };
            let holds = test_node.is_some_and(|test_node| {
                test_node.services.list("*").expect("invalid pattern").iter().any(is_same)
            });
            if ended.is_none() && !holds {
                faults.push(format!("watch: {by} was not notified of the end of {entry:?}"));
            }
        }
        let ledger = self.shared_ledger.borrow();
        let published: u64 = ledger.published.values().sum();
        for test_node in &self.test_nodes {
            let stats = test_node.stats.borrow();
            // For running publishers, messages after the last received message also count as missing.
            let last = |run: &u64| stats.last.get(run).map(|last| ledger.published[run] - last);
            let late: u64 = self.test_nodes.iter().filter_map(|other| last(&other.id.run())).sum();
            let DeliveryStats { received, gaps, reported_missed, .. } = *stats;
            if reported_missed < gaps + late || received + reported_missed > published {
                let id = &test_node.id;
                faults.push(format!(
                    "gaps: {id} received {received} of {published}; {gaps} skipped, {late} outstanding, \
                    {reported_missed} reported as missed"
                ));
            }
        }
        faults
    }
}

async fn campaign(seed: u64) -> Vec<String> {
    let mut this = Campaign::begin(seed).await;
    for _ in 0..this.rng.random_range(10..80) {
        for _ in 0..this.rng.random_range(0..4) {
            this.act();
        }
        if this.rng.random_range(0..4) == 0 {
            this.inject_fault().await;
        }
        let span = ms(this.rng.random_range(0..2000));
        this.pass(span).await;
    }
    this.settle().await;
    for node in &this.world.nodes {
        node.shutdown().await;
    }
    // Every watch must end after the shutdown.
    sleep(secs(1)).await;
    let open = this.watches.borrow().iter().filter(|watch| watch.ended.is_none()).count();
    let mut faults = std::mem::take(&mut this.shared_ledger.borrow_mut().faults);
    if open > 0 {
        faults.push(format!("watch: {open} watches are still open after their nodes stopped"));
    }
    faults
}

#[test]
fn registries_converge_after_faults_and_report_each_end_and_gap_once() {
    seeds(0..by_tier(20, 20, 2000)).run(|seed| {
        let mut violations = paused(campaign(seed));
        violations.truncate(5);
        assert!(violations.is_empty(), "{violations:#?}");
    });
}
