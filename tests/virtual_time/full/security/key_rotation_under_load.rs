//! Rotation of keys, labels and encryption under load, with membership churn and one unreachable member.
//!
//! A rotation changes a setting of the whole cluster in steps. Every member must apply a step before the next
//! step begins. The tests partition one member, and check that the rotation fails and reports that member.
//! They then heal the partition, and check that a second attempt succeeds. Meanwhile, the members exchange
//! messages, transient nodes join and leave, and one member restarts repeatedly.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use actix::{Addr, Recipient};
use actix_memberlist::cluster_keys::{EncryptionMode, Rollout};
use actix_memberlist::delegate_hooks::UserBytes;
use actix_memberlist::member_info::Evidence;
use actix_memberlist::{
    Broadcast, Cluster, ClusterBuilder, Config, MemberEvent, MemberState, Replay, Sent, Until,
};
use bytes::Bytes;
use futures_util::future::join_all;
use memberlist_tests::campaign::seeds;
use memberlist_tests::recorder::{Recorder, Records, record};
use memberlist_tests::{World, addr, ms, paused, secs};
use tokio::time::{Instant, sleep, timeout};

use super::sealed_cluster::{key, keys, rotate};

/// The number of steady members, which are reachable throughout the test. Their indices start at 0.
const STEADY: usize = 10;

/// The index of the steady member that leads the rotation.
const LEADER: usize = 4;

/// The index of the member that is partitioned from all other nodes for a while.
const ISOLATED: usize = 10;

/// The index of the member that is restarted repeatedly, without a leave message.
const RESTARTED: usize = 11;

/// The initial number of members.
const NODES: usize = 12;

/// The first index of the transient nodes, which join and leave.
const FIRST_TRANSIENT: usize = 20;

/// The number of indices that the transient nodes use in turn.
const TRANSIENT_INDICES: usize = 5;

/// An upper bound for the indices of all nodes.
const INDEX_LIMIT: usize = 40;

/// The numbers of the initial key and of its replacement, for [`key`].
const OLD_KEY: u8 = 1;
const NEW_KEY: u8 = 2;

const OLD_LABEL: &str = "old";
const NEW_LABEL: &str = "new";

const ROTATION_TIMEOUT: Duration = secs(60);

/// The number of packets that steady members may drop per joining node because of an outdated key or label.
/// About one is expected in each direction.
const MAX_DROPS_PER_JOIN: u64 = 2;

/// What a rotation changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Key,
    Label,
    /// Enables encryption ("sealing") in a cluster that has a key but sends plaintext.
    Seals,
}

impl Change {
    /// Returns the steps that have a visible effect on a node, in order, as [`Rollout::step`] names them.
    fn visible_steps(self) -> &'static [&'static str] {
        match self {
            Self::Key => &["install", "use", "remove"],
            Self::Label => &["hear", "say", "hear only"],
            Self::Seals => &["seal", "require seals"],
        }
    }

    /// Returns the name of the step with which the rotation begins.
    fn first_step(self) -> &'static str {
        match self {
            Self::Key => "install",
            Self::Label => "hear",
            // This step has no visible effect here, because every node already has the same primary key.
            Self::Seals => "use",
        }
    }

    /// Returns how many of the [visible steps](Self::visible_steps) a node has applied.
    fn steps_applied_by(self, node: &Cluster) -> usize {
        let count_true = |steps: [bool; 3]| steps.into_iter().filter(|is_applied| *is_applied).count();
        match self {
            Self::Key => {
                let keys = keys(node);
                let has_new_key = keys.contains(&key(NEW_KEY));
                let uses_new_key = keys[0] == key(NEW_KEY);
                let has_only_new_key = keys == [key(NEW_KEY)];
                count_true([has_new_key, uses_new_key, has_only_new_key])
            }
            Self::Label => {
                let (sent_label, other_accepted_labels) = node.labels();
                let sends_new_label = sent_label == NEW_LABEL;
                let accepts_new_label =
                    sends_new_label || other_accepted_labels.contains(&NEW_LABEL.to_owned());
                let accepts_only_new_label = sends_new_label && other_accepted_labels.is_empty();
                count_true([accepts_new_label, sends_new_label, accepts_only_new_label])
            }
            Self::Seals => match node.sealing() {
                EncryptionMode::Off => 0,
                EncryptionMode::Outgoing => 1,
                EncryptionMode::Required => 2,
            },
        }
    }
}

/// When the partition starts, relative to the rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PartitionStart {
    Before,
    /// As soon as a peer of the leader has applied the [visible step](Change::visible_steps) with this index.
    During(usize),
}

/// How long the partition lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PartitionLength {
    Brief,
    /// Until all steady members have declared the isolated member dead.
    UntilDead,
}

/// A reliable message between two members, which are given by index.
struct SentMessage {
    from: usize,
    to: usize,
    outcome: Sent,
}

fn node_name(index: usize) -> String {
    format!("n{index:03}")
}

/// Starts a recorder for the member events of the steady member `observer`. The recorder adds every suspicion
/// or death that the test did not cause to `false_accusations`.
fn record_false_accusations(
    observer: usize,
    false_accusations: Records<String>,
    is_partition_in_effect: Rc<Cell<bool>>,
) -> Addr<Recorder<MemberEvent>> {
    Recorder::spawn(move |event| {
        let (MemberEvent::Suspected { member, why: accusation, .. }
        | MemberEvent::Dead { member, why: accusation, .. }) = &event
        else {
            return;
        };

        // This member is killed deliberately and restarts immediately.
        if member.name() == node_name(RESTARTED) {
            return;
        }

        let isolated_name = node_name(ISOLATED);
        let is_about_isolated = member.name() == isolated_name;
        // The isolated member's suspicions also arrive by push/pull.
        let is_from_isolated =
            &*accusation.by == isolated_name.as_str() || accusation.evidence == Evidence::PushPull;
        if is_partition_in_effect.get() && (is_about_isolated || is_from_isolated) {
            return;
        }

        false_accusations.borrow_mut().push(format!("n{observer:03}: {event:?}"));
    })
}

/// A cluster, and the state that its traffic, its churn and its rotation share while they run concurrently.
struct LoadScenario {
    /// `world.nodes` contains the steady members and the isolated member.
    world: World,
    change: Change,
    /// The messages and broadcasts that all nodes have received so far.
    received: Records<UserBytes>,
    /// The actor that fills `received`.
    bytes_recorder: Recipient<UserBytes>,
    /// The unexpected suspicions and deaths that steady members have observed.
    false_accusations: Records<String>,
    /// Set from the start of the partition until the suspicions that it caused have spread.
    is_partition_in_effect: Rc<Cell<bool>>,
    /// Whether nodes still join with the old key and label.
    is_churn_enabled: Cell<bool>,
    /// The number of joins that the churn has attempted.
    join_count: Cell<u64>,
    /// The current instance of the member [`RESTARTED`], or `None` during a restart.
    restarted_node: RefCell<Option<Cluster>>,
    last_restart: Cell<Instant>,
    /// The number of nodes started so far, which gives each start a different random seed.
    start_count: Cell<u64>,
}

impl LoadScenario {
    /// Starts the initial members, and waits until they have formed a cluster.
    async fn start(seed: u64, change: Change) -> Self {
        let is_encrypted = change != Change::Seals;
        let config = Config {
            gossip_verify_incoming: is_encrypted,
            gossip_verify_outgoing: is_encrypted,
            ..Config::lan()
        };
        let (received, bytes_recorder) = record();
        let mut scenario = Self {
            world: World::new(seed, config),
            change,
            received,
            bytes_recorder: bytes_recorder.recipient(),
            false_accusations: Rc::default(),
            is_partition_in_effect: Rc::default(),
            is_churn_enabled: Cell::new(true),
            join_count: Cell::new(0),
            restarted_node: RefCell::default(),
            last_restart: Cell::new(Instant::now()),
            start_count: Cell::new(0),
        };

        for index in 0..NODES {
            let node = scenario.start_node(index).await;
            if index == RESTARTED {
                *scenario.restarted_node.borrow_mut() = Some(node);
            } else {
                scenario.world.nodes.push(node);
            }
        }
        scenario.join_first_node().await;

        for (index, node) in scenario.world.nodes.iter().enumerate() {
            assert!(node.ready(Until::Members(NODES), ROTATION_TIMEOUT).await.unwrap().is_met());
            if index < STEADY {
                scenario.watch_for_false_accusations(index);
            }
        }
        scenario
    }

    async fn start_node(&self, index: usize) -> Cluster {
        self.start_count.update(|count| count + 1);
        let rng_seed = self.start_count.get() * 1000 + index as u64;
        let node = self.builder(index).rng_seed(rng_seed).start().await.expect("the node should start");
        node.serve_bytes(self.bytes_recorder.clone()).expect("the node should be running").detach();
        node
    }

    /// Returns a builder with the old key and label, even after the rotation has begun.
    fn builder(&self, index: usize) -> ClusterBuilder {
        let builder = self.world.builder(index).key(key(OLD_KEY)).label(OLD_LABEL);

        // Joining nodes receive a new key or label, but do not learn that encryption is required. They
        // therefore need the default configuration, which requires encryption.
        let is_encryption_required =
            self.world.nodes.iter().any(|node| node.sealing() == EncryptionMode::Required);
        if is_encryption_required { builder.config(Config::lan()) } else { builder }
    }

    /// Joins all other initial members to node 0, concurrently.
    async fn join_first_node(&self) {
        let restarted_node = self.restarted_node.borrow().clone().expect("the node should be running");
        let joining_nodes = self.world.nodes[1..].iter().chain([&restarted_node]);
        let joins = joining_nodes.map(|node| node.join(&["10.0.0.1"]));
        for result in join_all(joins).await {
            result.expect("the join should succeed");
        }
    }

    fn watch_for_false_accusations(&self, observer: usize) {
        let recorder = record_false_accusations(
            observer,
            self.false_accusations.clone(),
            self.is_partition_in_effect.clone(),
        );
        let subscription = self.world.nodes[observer].subscribe(recorder.recipient(), Replay::None);
        subscription.expect("the node should be running").detach();
    }

    /// Sends broadcasts, casts and reliable messages from each steady member in turn. Never returns.
    async fn run_traffic(&self, sent: &RefCell<Vec<SentMessage>>) {
        for round in 0..usize::MAX {
            let from = round % STEADY;
            let sender = &self.world.nodes[from];
            let _ = sender.broadcast_bytes(Broadcast::new(format!("round {round}")));

            // Over time, this pairs every sender with every steady member and with the isolated member.
            let to = (round * 7 + 3) % (STEADY + 1);
            let receiver_id = self.world.nodes[to].view().local().id.clone();
            if let Some(peer) = sender.peer(&receiver_id) {
                let _ = peer.cast_bytes(Bytes::from_static(b"cast"));
                if let Ok(outcome) = peer.send_bytes(vec![7; 3000].into()) {
                    sent.borrow_mut().push(SentMessage { from, to, outcome });
                }
            }
            sleep(ms(130)).await;
        }
    }

    /// Adds, restarts and removes nodes while the churn is enabled. Never returns.
    async fn run_churn(&self) {
        for round in 0..usize::MAX {
            if !self.is_churn_enabled.get() {
                sleep(secs(1)).await;
                continue;
            }

            // In each round, a transient node and the restarted member join.
            self.join_count.update(|count| count + 2);
            let seed_addr = addr(round % STEADY).to_string();
            let transient_node = self.start_node(FIRST_TRANSIENT + round % TRANSIENT_INDICES).await;
            let has_joined = transient_node.join(&[&seed_addr]).await.is_ok();
            self.restart_member(&seed_addr).await;
            sleep(ms(1500)).await;

            if has_joined {
                let _ = transient_node.leave(secs(5)).await;
            }
            sleep(ms(500)).await;
            transient_node.shutdown().await;
            sleep(secs(1)).await;
        }
    }

    /// Replaces the member [`RESTARTED`] with a new instance, which joins through `seed_addr`.
    async fn restart_member(&self, seed_addr: &str) {
        let old_instance = self.restarted_node.take();
        if let Some(old_instance) = old_instance {
            old_instance.shutdown().await;
        }

        self.last_restart.set(Instant::now());
        let new_instance = self.start_node(RESTARTED).await;
        let _ = new_instance.join(&[seed_addr]).await;
        *self.restarted_node.borrow_mut() = Some(new_instance);
    }

    /// Checks that the rotation fails while one member is isolated, and succeeds once the partition has healed.
    async fn rotate_with_partition(
        &self,
        partition_start: PartitionStart,
        partition_length: PartitionLength,
    ) {
        // Let the traffic and the churn begin.
        sleep(secs(5)).await;

        self.assert_partition_fails_rotation(partition_start, partition_length).await;
        self.assert_no_false_accusations();
        if partition_length == PartitionLength::UntilDead {
            self.wait_until_isolated_member_is_dead().await;
            self.assert_dead_member_blocks_rotation().await;
        }

        self.heal_partition(partition_length).await;
        self.assert_rotation_succeeds().await;
        self.is_churn_enabled.set(false);
        self.assert_restarted_member_is_rotated();

        // Wait for any suspicions to expire.
        sleep(secs(40)).await;
        self.assert_all_alive();
        self.assert_no_false_accusations();
    }

    /// Isolates a member before or during a rotation, and checks that the rotation fails at that step.
    async fn assert_partition_fails_rotation(
        &self,
        partition_start: PartitionStart,
        partition_length: PartitionLength,
    ) {
        let rotation_timeout = match partition_length {
            PartitionLength::Brief => secs(2),
            PartitionLength::UntilDead => secs(45),
        };

        match partition_start {
            PartitionStart::Before => {
                self.isolate_member();
                if partition_length == PartitionLength::UntilDead {
                    self.wait_until_isolated_member_is_dead().await;
                }
                let result = self.run_rotation(rotation_timeout).await;
                self.assert_failed_on_isolated_member(result, self.change.first_step());
            }
            PartitionStart::During(step) => {
                let (result, ()) =
                    tokio::join!(self.run_rotation(rotation_timeout), self.isolate_member_during(step));
                self.assert_failed_on_isolated_member(result, self.change.visible_steps()[step]);
            }
        }
    }

    async fn run_rotation(&self, rotation_timeout: Duration) -> Result<Rollout, Rollout> {
        let leader = &self.world.nodes[LEADER];
        match self.change {
            Change::Key => rotate(leader, NEW_KEY, rotation_timeout).await,
            Change::Label => leader.relabel_cluster(NEW_LABEL, rotation_timeout).await,
            Change::Seals => leader.seal_cluster(rotation_timeout).await,
        }
    }

    fn isolate_member(&self) {
        self.is_partition_in_effect.set(true);
        let other_addrs: Vec<_> = (0..INDEX_LIMIT).filter(|index| *index != ISOLATED).map(addr).collect();
        self.world.network.partition(&[addr(ISOLATED)], &other_addrs);
    }

    /// Isolates the member as soon as a peer of the leader has applied the visible step with index `step`. At
    /// that time, the leader cannot have verified the step on any member yet.
    async fn isolate_member_during(&self, step: usize) {
        let has_applied_step = |index: usize| self.change.steps_applied_by(&self.world.nodes[index]) > step;
        while !(0..STEADY).any(|index| index != LEADER && has_applied_step(index)) {
            sleep(ms(1)).await;
        }
        self.isolate_member();
    }

    async fn wait_until_isolated_member_is_dead(&self) {
        let is_dead = |world: &World| world.all_hold(0..STEADY, ISOLATED, MemberState::Dead);
        let elapsed = self.world.wait_until(ROTATION_TIMEOUT, is_dead).await;
        elapsed.expect("all nodes should declare the member dead");
    }

    /// Checks that a rotation stopped at `expected_step`, and only because of the isolated member.
    fn assert_failed_on_isolated_member(&self, result: Result<Rollout, Rollout>, expected_step: &str) {
        let report = result.expect_err("one member is unreachable");

        let mut failed_names: Vec<_> = report.failed.keys().map(|id| id.name()).collect();
        // The leader applies a removal step after all other members, so it lists itself if that step fails.
        failed_names.retain(|name| *name != node_name(LEADER));
        // A member that has just restarted has had no time to respond.
        if self.last_restart.get().elapsed() < secs(1) {
            failed_names.retain(|name| *name != node_name(RESTARTED));
        }

        assert_eq!(report.step, expected_step, "{report}");
        assert_eq!(failed_names, [node_name(ISOLATED)], "{report}");
    }

    async fn assert_dead_member_blocks_rotation(&self) {
        let report = self.run_rotation(secs(1)).await.expect_err("a dead member should block the rotation");

        let failure = report.failed.iter().find(|(id, _)| id.name() == node_name(ISOLATED));
        let reason = failure.map(|(_, reason)| reason);
        assert!(reason.is_some_and(|reason| reason.starts_with("member is dead: ")), "{reason:?}");
    }

    /// Heals the partition, and waits until the cluster has recovered.
    async fn heal_partition(&self, partition_length: PartitionLength) {
        self.world.network.heal();
        if partition_length == PartitionLength::UntilDead {
            let result = self.world.nodes[ISOLATED].join(&["10.0.0.1", "10.0.0.2"]).await;
            result.expect("the old key or label should still be accepted");
        }
        self.wait_until_all_alive().await;

        // Wait for the suspicions from the partition to spread.
        sleep(secs(10)).await;
        self.is_partition_in_effect.set(false);
        self.assert_all_alive();
    }

    async fn assert_rotation_succeeds(&self) {
        let report = self.run_rotation(ROTATION_TIMEOUT).await.unwrap_or_else(|report| panic!("{report}"));

        let steps = self.change.visible_steps();
        assert_eq!(report.step, steps[steps.len() - 1], "{report}");
        assert!(report.failed.is_empty(), "{report}");
        assert_eq!(report.acknowledged, report.members);
        for (index, node) in self.world.nodes.iter().enumerate() {
            assert_eq!(self.change.steps_applied_by(node), steps.len(), "n{index:03}");
        }
    }

    /// Checks that the restarted member has completed the rotation, even if it joined at the last moment. An
    /// instance that the leader does not know yet is exempt.
    fn assert_restarted_member_is_rotated(&self) {
        let Some(node) = self.restarted_node.borrow().clone() else { return };
        let is_known_to_leader = self.world.nodes[LEADER].peer(&node.view().local().id).is_some();
        if !is_known_to_leader {
            return;
        }

        match self.change {
            Change::Key => assert_eq!(keys(&node), [key(NEW_KEY)]),
            Change::Label => assert_eq!(node.labels(), (NEW_LABEL.to_owned(), Vec::new())),
            Change::Seals => assert_eq!(node.sealing(), EncryptionMode::Required),
        }
    }

    /// Returns whether the steady members and the isolated member all see each other as alive.
    fn are_all_alive(&self) -> bool {
        (0..=ISOLATED).all(|index| self.world.all_hold(0..=ISOLATED, index, MemberState::Alive))
    }

    async fn wait_until_all_alive(&self) {
        let elapsed = self.world.wait_until(ROTATION_TIMEOUT, |_| self.are_all_alive()).await;
        assert!(elapsed.is_some(), "{}", self.world.disagreements(ISOLATED + 1));
    }

    #[track_caller]
    fn assert_all_alive(&self) {
        assert!(self.are_all_alive(), "{}", self.world.disagreements(ISOLATED + 1));
    }

    #[track_caller]
    fn assert_no_false_accusations(&self) {
        const MAX_SHOWN: usize = 5;

        let accusations = self.false_accusations.borrow();
        let shown_count = accusations.len().min(MAX_SHOWN);
        assert!(accusations.is_empty(), "{}", accusations[..shown_count].join("\n"));
    }

    /// Checks that there was enough traffic, and that only messages to the isolated member failed.
    async fn assert_traffic_was_delivered(&self, sent: Vec<SentMessage>) {
        assert!(sent.len() > 200, "{} were sent", sent.len());
        for SentMessage { from, to, outcome } in sent {
            let outcome =
                timeout(ROTATION_TIMEOUT, outcome).await.expect("each message should have an outcome");
            assert!(outcome.is_ok() || to == ISOLATED, "n{from:03} to n{to:03}: {outcome:?}");
        }

        let received_count = self.received.borrow().len();
        assert!(received_count > 3000, "{received_count}");
    }

    /// Counts the packets that steady members dropped because of their label or encryption, by reason.
    fn dropped_packets(&self) -> BTreeMap<&'static str, u64> {
        let mut counts = BTreeMap::new();
        for node in &self.world.nodes[..STEADY] {
            let dropped = node.metrics().dropped;
            for reason in ["seal", "sealed", "unsealed", "label", "replayed", "reflected", "unaddressed"] {
                *counts.entry(reason).or_default() += dropped[reason];
            }
        }
        counts.retain(|_, count| *count > 0);
        counts
    }
}

/// Runs one rotation with a partition, under traffic and churn.
fn run_scenario(
    seed: u64,
    change: Change,
    partition_start: PartitionStart,
    partition_length: PartitionLength,
) {
    paused(async {
        let scenario = LoadScenario::start(seed, change).await;
        let sent = RefCell::default();
        tokio::select! {
            biased;
            () = scenario.run_traffic(&sent) => unreachable!("it does not end"),
            () = scenario.run_churn() => unreachable!("it does not end"),
            () = scenario.rotate_with_partition(partition_start, partition_length) => {}
        }

        scenario.assert_traffic_was_delivered(sent.into_inner()).await;

        let dropped = scenario.dropped_packets();
        let join_count = scenario.join_count.get();
        println!(
            "{change:?} {partition_start:?} {partition_length:?}: {join_count} joins, dropped {dropped:?}"
        );
        assert!(join_count >= 6, "{join_count}");
        let drop_count: u64 = dropped.values().sum();
        assert!(drop_count <= join_count * MAX_DROPS_PER_JOIN, "{dropped:?}, {join_count} joins");
    });
}

/// Runs a scenario for every combination of the partition's start and length.
fn run_with_every_partition(change: Change) {
    let step_count = change.visible_steps().len();
    let mut partition_starts = vec![PartitionStart::Before];
    partition_starts.extend((0..step_count).map(PartitionStart::During));

    for first_seed in seeds(1..2) {
        for partition_length in [PartitionLength::Brief, PartitionLength::UntilDead] {
            for (seed, &partition_start) in (first_seed..).zip(&partition_starts) {
                run_scenario(seed, change, partition_start, partition_length);
            }
        }
    }
}

#[test]
fn key_rotation_under_load_reports_an_unreachable_member() {
    run_with_every_partition(Change::Key);
}

#[test]
fn label_change_under_load_reports_an_unreachable_member() {
    run_with_every_partition(Change::Label);
}

#[test]
fn enabling_encryption_under_load_reports_an_unreachable_member() {
    run_with_every_partition(Change::Seals);
}

#[test]
fn retry_reunites_a_cluster_after_concurrent_rotations() {
    for seed in seeds(1..4) {
        paused(async {
            let scenario = LoadScenario::start(seed, Change::Key).await;
            let leader = &scenario.world.nodes[LEADER];
            let other_leader = &scenario.world.nodes[LEADER + 1];

            let (result, other_result) =
                tokio::join!(rotate(leader, 8, secs(6)), rotate(other_leader, 9, secs(6)));
            assert!(result.is_err() || other_result.is_err(), "{result:?} {other_result:?}");

            let report = rotate(leader, 8, secs(60)).await.unwrap_or_else(|report| panic!("{report}"));
            assert_eq!((report.members, report.acknowledged), (NODES, NODES));
            scenario.wait_until_all_alive().await;
            assert!(scenario.world.nodes.iter().all(|node| keys(node) == [key(8)]));
        });
    }
}
