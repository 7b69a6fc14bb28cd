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

impl TestNode {
    fn entries(&self) -> Vec<Arc<Entry>> {
        self.services.list("*").expect("invalid pattern")
    }

    fn entry_descriptions(&self) -> BTreeSet<String> {
        self.entries().iter().map(|entry| describe(entry)).collect()
    }
}

/// A registered actor.
struct Registered {
    node: usize,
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

fn describe(entry: &Entry) -> String {
    format!("{} {} of {}", entry.name(), entry.kind(), entry.node())
}

impl Campaign {
    async fn begin(seed: u64) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let nodes = rng.random_range(2..=5);
        let mut campaign = Self {
            seed,
            rng,
            world: World::new(seed, Config::lan()).unrecorded(),
            test_nodes: Vec::new(),
            actors: Vec::new(),
            watches: Rc::default(),
            stale_entries: BTreeMap::new(),
            runs: 0,
            shared_ledger: SharedLedger::default(),
        };
        for i in 0..nodes {
            campaign.start(i).await;
        }
        campaign
    }

    /// Starts or restarts node `i`.
    async fn start(&mut self, i: usize) {
        self.runs += 1;
        let strikes = Strikes::default();
        let seed = self.seed.wrapping_mul(1000).wrapping_add(self.runs);
        // The first node never stops, and the other nodes retry until they have joined it.
        let builder = self.world.builder(i).rng_seed(seed).strikes(strikes.clone()).seeds(["10.0.0.1:7946"]);
        let node = builder.start().await.expect("the node failed to start");
        let id = node.view().local().id.clone();
        let services = Services::start(&node).await.expect("the registry failed to start");

        let stats = Rc::<RefCell<DeliveryStats>>::default();
        let listener = Listener {
            node: id.clone(),
            shared_ledger: self.shared_ledger.clone(),
            stats: stats.clone(),
            present: BTreeMap::new(),
        };
        let listener = listener.start();
        services.watch("*", listener.clone()).expect("watch failed").detach();
        let topic = services.topic(TOPIC);
        let subscribed = topic.subscribe(listener).expect("subscribe failed");

        let test_node = TestNode { id, services, topic, strikes, stats, _subscribed: subscribed };
        put(&mut self.world.nodes, i, node);
        put(&mut self.test_nodes, i, test_node);
    }

    fn any_node(&mut self) -> usize {
        self.rng.random_range(0..self.test_nodes.len())
    }

    /// Performs a random application action.
    fn act(&mut self) {
        let node = self.any_node();
        let name = format!("desk/{}", self.rng.random_range(0..5));
        match self.rng.random_range(0..12) {
            0..3 => self.register(node, &name),
            3 => self.claim(node),
            4..7 if !self.actors.is_empty() => self.end_any_registration(),
            7 => self.watch_end(node, &name),
            _ => self.publish(node),
        }
    }

    fn register(&mut self, node: usize, name: &str) {
        let desk = Desk(0).start();
        let registration =
            self.test_nodes[node].services.register::<Quote>(name, desk.clone()).expect("room");
        narrate(|| format!("{node} registers {name}"));
        self.actors.push(Registered { node, desk, registration });
    }

    fn claim(&mut self, node: usize) {
        let desk = Desk(0).start();
        let claimed = self.test_nodes[node].services.claim::<Quote>("leader", desk.clone());
        narrate(|| format!("{node} claims a name: {claimed:?}"));
        if let Ok(registration) = claimed {
            self.actors.push(Registered { node, desk, registration });
        }
    }

    /// Drops a random registration, or makes its actor stop or panic.
    fn end_any_registration(&mut self) {
        let index = self.rng.random_range(0..self.actors.len());
        let Registered { node, desk, registration } = self.actors.swap_remove(index);
        let variant = self.rng.random_range(0..3);
        narrate(|| format!("{registration:?} on {node} ends, variant {variant}"));

        match variant {
            0 => {
                drop(registration);
                return;
            }
            1 => desk.do_send(Stop),
            _ => desk.do_send(Panic),
        }
        // The entry remains until the registry detects that the actor has stopped.
        registration.detach();
    }

    /// Makes `node` watch for the end of an actor with this name, if it knows such an actor.
    fn watch_end(&self, node: usize, name: &str) {
        let test_node = &self.test_nodes[node];
        let Some(found) = test_node.services.all::<Quote>(name).pop() else { return };
        let watch = EndWatch { by: test_node.id.clone(), entry: found.entry().clone(), ended: None };
        let ended = found.ended();

        let watches = self.watches.clone();
        let index = watches.borrow().len();
        watches.borrow_mut().push(watch);
        spawn(async move {
            let ended = ended.await;
            watches.borrow_mut()[index].ended = Some(ended);
        });
    }

    /// Publishes a few messages with consecutive numbers.
    fn publish(&mut self, node: usize) {
        let run = self.test_nodes[node].id.run();
        for _ in 0..self.rng.random_range(1..5) {
            let mut ledger = self.shared_ledger.borrow_mut();
            let number = ledger.published.entry(run).or_default();
            *number += 1;
            drop(self.test_nodes[node].topic.publish(&Numbered(run, *number)).expect("publish failed"));
        }
    }

    /// Injects one random fault.
    async fn inject_fault(&mut self) {
        let node = self.any_node();
        let node_count = self.test_nodes.len();
        let peer = (node + self.rng.random_range(1..node_count)) % node_count;
        let duration = ms(self.rng.random_range(1..30_000));

        // The first node is the seed, so it never leaves or stops.
        let may_stop = node > 0;
        match self.rng.random_range(0..8) {
            0..3 => {
                let is_both_ways = self.rng.random::<bool>();
                narrate(|| format!("{node} to {peer} is cut for {duration:?}, both ways: {is_both_ways}"));
                cut_for(self.world.network.clone(), addr(node), addr(peer), is_both_ways, duration);
            }
            3 => {
                narrate(|| format!("streams between {node} and {peer} break"));
                self.world.network.reset_streams(addr(node), addr(peer));
            }
            4..6 => {
                let fail_point = FAIL_POINTS[self.rng.random_range(0..FAIL_POINTS.len())];
                narrate(|| format!("{fail_point:?} of {node} will panic"));
                self.test_nodes[node].strikes.arm(fail_point);
            }
            6 if may_stop => self.leave_and_rejoin(node, duration).await,
            _ if may_stop => self.stop_and_restart(node, duration).await,
            _ => {}
        }
    }

    async fn leave_and_rejoin(&mut self, i: usize, absence: Duration) {
        narrate(|| format!("{i} leaves, and joins again after {absence:?}"));
        let node = self.world.nodes[i].clone();
        let _ = node.leave(secs(2)).await;
        self.run_for(absence).await;
        // The first node may currently be unreachable.
        while node.join(&["10.0.0.1:7946"]).await.is_err() {
            self.run_for(secs(1)).await;
        }

        // The node is now a new instance, which inherits the watches.
        let new_id = node.view().local().id.clone();
        let old_id = std::mem::replace(&mut self.test_nodes[i].id, new_id.clone());
        for watch in self.watches.borrow_mut().iter_mut() {
            if watch.by == old_id {
                watch.by = new_id.clone();
            }
        }
    }

    async fn stop_and_restart(&mut self, i: usize, downtime: Duration) {
        let is_graceful = self.rng.random::<bool>();
        narrate(|| format!("{i} stops (graceful: {is_graceful}), and restarts after {downtime:?}"));
        if is_graceful {
            let _ = self.world.nodes[i].leave(secs(2)).await;
        }
        self.world.nodes[i].shutdown().await;
        self.actors.retain(|registered| registered.node != i);

        self.run_for(downtime).await;
        self.start(i).await;
    }

    /// Advances time, and checks for stale entries every 100 ms.
    async fn run_for(&mut self, duration: Duration) {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            sleep(ms(100).min(end - Instant::now())).await;
            self.check_stale_entries();
        }
    }

    /// Reports nodes that keep entries of former members for more than a second.
    fn check_stale_entries(&mut self) {
        let mut still_stale = BTreeSet::new();
        for (test_node, node) in self.test_nodes.iter().zip(&self.world.nodes) {
            if !node.is_running() {
                continue;
            }
            let view = node.view();
            for entry in test_node.entries() {
                // A node keeps its own entries, even after it has left.
                if entry.node().name() == test_node.id.name() {
                    continue;
                }
                let member = view.get(entry.node().name());
                if member.is_some_and(|member| member.id == *entry.node() && member.state.is_present()) {
                    continue;
                }

                let key = (test_node.id.clone(), describe(&entry));
                let since = *self.stale_entries.entry(key.clone()).or_insert_with(Instant::now);
                if since.elapsed() > secs(1) {
                    let fault = format!("stale entry: {} still holds {entry:?}", test_node.id);
                    self.shared_ledger.borrow_mut().faults.push(fault);
                }
                still_stale.insert(key);
            }
        }
        self.stale_entries.retain(|key, _| still_stale.contains(key));
    }

    /// Ends all faults, and waits until all nodes see each other and hold the expected entries.
    async fn settle(&mut self) {
        narrate(|| "the network heals".into());
        self.world.network.heal();
        for test_node in &self.test_nodes {
            test_node.strikes.disarm();
        }

        let nodes = self.test_nodes.len();
        let healed_at = Instant::now();
        while !(0..nodes).all(|i| self.world.all_hold(0..nodes, i, MemberState::Alive)) {
            if healed_at.elapsed() > secs(300) {
                let fault = format!("the cluster has not healed: {}", self.world.disagreements(nodes));
                self.shared_ledger.borrow_mut().faults.push(fault);
                return;
            }
            self.run_for(secs(1)).await;
        }
        narrate(|| "membership has converged".into());

        let converged_at = Instant::now();
        loop {
            self.run_for(secs(1)).await;
            let faults = self.audit();
            if faults.is_empty() {
                return;
            }
            if converged_at.elapsed() > secs(60) {
                self.shared_ledger.borrow_mut().faults.extend(faults);
                return;
            }
        }
    }

    /// Returns the violated invariants.
    fn audit(&self) -> Vec<String> {
        let mut faults = self.audit_entries();
        faults.extend(self.audit_watches());
        faults.extend(self.audit_deliveries());
        faults
    }

    /// Checks that all nodes hold the expected entries, and agree on one holder of the claimed name.
    fn audit_entries(&self) -> Vec<String> {
        let registries: Vec<_> = self
            .test_nodes
            .iter()
            .map(|test_node| (test_node.id.clone(), test_node.entry_descriptions()))
            .collect();
        let (_, first_registry) = &registries[0];
        let leaders: Vec<_> =
            first_registry.iter().filter(|entry| entry.starts_with("leader")).cloned().collect();

        let subscribers =
            self.test_nodes.iter().map(|test_node| format!("{TOPIC} numbered/1 of {}", test_node.id));
        let actors = self.actors.iter().map(|actor| describe(&actor.registration.entry()));
        let desks = actors.filter(|entry| !entry.starts_with("leader"));
        let expected = subscribers.chain(desks).chain(leaders.clone()).collect();
        let mut faults = differences(&registries, &expected);

        // Every claimant but the holder has been notified of its loss.
        let claims = self.actors.iter().filter(|actor| actor.registration.entry().name() == "leader");
        let active_claims = claims.filter(|claim| claim.registration.ended().now_or_never().is_none());
        let holders: Vec<_> = active_claims.map(|claim| describe(&claim.registration.entry())).collect();
        if leaders != holders || leaders.len() > 1 {
            faults.push(format!(
                "claims: the holders are {leaders:?}, but the active registrations are {holders:?}"
            ));
        }
        faults
    }

    /// Checks that each watch has ended, unless its node still holds the entry.
    fn audit_watches(&self) -> Vec<String> {
        let mut faults = Vec::new();
        for EndWatch { by, entry, ended } in &*self.watches.borrow() {
            let watcher = self.test_nodes.iter().find(|test_node| test_node.id == *by);
            // A local actor survives when the watching node leaves and rejoins as a new instance.
            let is_same = |other: &Arc<Entry>| {
                let is_local = other.node().name() == by.name() && entry.node().name() == by.name();
                other.number() == entry.number() && (is_local || other.node() == entry.node())
            };
            let has_entry = watcher.is_some_and(|watcher| watcher.entries().iter().any(is_same));
            if ended.is_none() && !has_entry {
                faults.push(format!("watch: {by} was not notified of the end of {entry:?}"));
            }
        }
        faults
    }

    /// Checks that each subscriber was notified of the messages that it has missed.
    fn audit_deliveries(&self) -> Vec<String> {
        let ledger = self.shared_ledger.borrow();
        let published: u64 = ledger.published.values().sum();
        let mut faults = Vec::new();
        for test_node in &self.test_nodes {
            let stats = test_node.stats.borrow();
            // For running publishers, messages after the last received message also count as missing.
            let outstanding = |run: u64| stats.last.get(&run).map(|last| ledger.published[&run] - last);
            let late: u64 =
                self.test_nodes.iter().filter_map(|publisher| outstanding(publisher.id.run())).sum();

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

/// Runs one seed, and returns the violated invariants.
async fn run(seed: u64) -> Vec<String> {
    let mut campaign = Campaign::begin(seed).await;
    for _ in 0..campaign.rng.random_range(10..80) {
        for _ in 0..campaign.rng.random_range(0..4) {
            campaign.act();
        }
        if campaign.rng.random_range(0..4) == 0 {
            campaign.inject_fault().await;
        }
        let delay = ms(campaign.rng.random_range(0..2000));
        campaign.run_for(delay).await;
    }
    campaign.settle().await;

    // Every watch must end after the shutdown.
    for node in &campaign.world.nodes {
        node.shutdown().await;
    }
    sleep(secs(1)).await;
    let open = campaign.watches.borrow().iter().filter(|watch| watch.ended.is_none()).count();
    let mut faults = std::mem::take(&mut campaign.shared_ledger.borrow_mut().faults);
    if open > 0 {
        faults.push(format!("watch: {open} watches are still open after their nodes stopped"));
    }
    faults
}

#[test]
fn registries_converge_after_faults_and_report_each_end_and_gap_once() {
    seeds(0..by_tier(20, 20, 2000)).run(|seed| {
        let mut violations = paused(run(seed));
        violations.truncate(5);
        assert!(violations.is_empty(), "{violations:#?}");
    });
}
