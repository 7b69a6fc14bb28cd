//! The guarantees of `keep_state` under single faults. `bad_releases` combines the faults at random.

use std::collections::{BTreeMap, HashMap};
use std::panic::resume_unwind;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::testing::{Deploy, TestCluster};
use actix_memberlist::{Cluster, Json, PeerMessage};
use actix_memberlist_services::{
    ActorKey, Keyed, KeyedBuilder, KeyedError, KeyedStats, MemoryLeaseStore, NotHandled, Services,
    StateOrigin,
};
use futures_util::future::join_all;
use memberlist_tests::log::Log;
use memberlist_tests::{ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::shop::counted_losses;
use super::worker::both_modes;

mod backups;
mod defaults;
mod leaves;
mod lifetimes;
mod limits;
mod partitions;
mod periodic;
mod reads;
mod response_futures;
mod stops;
mod timers;
mod types;
mod unknown_fields;

const KEYS: usize = 100;
const HOUR: Duration = secs(3600);

/// The result is the count afterwards.
#[derive(Clone, Copy, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
enum Step {
    Add(u32),
    AddAndPanic,
    AddLater(Duration),
    Grow(usize),
    BecomeUnencodable,
    FillMap,
    Stop,
}

const READ: Step = Step::Add(0);

#[derive(Default, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "test.Counter/1")]
struct Counter {
    count: u32,
    text: String,
    /// JSON has no such keys.
    by_pair: BTreeMap<(u8, u8), u8>,
    #[serde(default, skip_serializing_if = "HashMap::is_empty")]
    amounts: HashMap<u8, u8>,
}

impl Actor for Counter {
    type Context = Context<Self>;
}

impl Handler<Step> for Counter {
    type Result = u32;

    fn handle(&mut self, step: Step, ctx: &mut Context<Self>) -> u32 {
        match step {
            Step::Add(amount) => self.count += amount,
            Step::AddAndPanic => {
                self.count += 1000;
                resume_unwind(Box::new("halfway"));
            }
            Step::AddLater(time) => _ = ctx.run_later(time, |counter, _| counter.count += 1),
            Step::Grow(bytes) => self.text += &"x".repeat(bytes),
            Step::BecomeUnencodable => self.by_pair = [((1, 2), 3)].into(),
            Step::FillMap => self.amounts = (0..16).map(|article| (article, 1)).collect(),
            Step::Stop => ctx.stop(),
        }
        self.count
    }
}

type Configure = fn(KeyedBuilder<Counter>) -> KeyedBuilder<Counter>;

/// The count with which a key starts if its state may have been lost.
const MAYBE_LOST: u32 = 500;

fn app_with(
    lease_store: &Option<MemoryLeaseStore>,
    configure: Configure,
) -> impl AsyncFn(Cluster) -> Keyed + use<> {
    let lease_store = lease_store.clone();
    async move |node| {
        let services = Services::start(&node).await.unwrap();
        let start = |key: ActorKey| {
            let count = if key.state_origin() == StateOrigin::MaybeLost { MAYBE_LOST } else { 0 };
            Ok(Counter { count, ..Counter::default() })
        };
        let builder = match lease_store.clone() {
            None => services.keyed("counter", async move |key| start(key)),
            Some(store) => services.fenced(store).keyed("counter", async move |key, _| start(key)),
        };
        configure(builder.handles::<Step>()).start().unwrap()
    }
}

fn app(lease_store: &Option<MemoryLeaseStore>) -> impl AsyncFn(Cluster) -> Keyed + use<> {
    app_with(lease_store, KeyedBuilder::keep_state)
}

async fn try_all(counters: &Keyed, keys: usize, step: Step) -> Vec<Result<u32, KeyedError>> {
    join_all((0..keys).map(|key| counters.at(&key.to_string()).ask(&step, secs(30)))).await
}

async fn all(cluster: &TestCluster, through: usize, step: Step) -> Vec<u32> {
    try_all(&cluster.app(through), KEYS, step).await.into_iter().map(Result::unwrap).collect()
}

fn total(cluster: &TestCluster, field: fn(KeyedStats) -> usize) -> usize {
    cluster.replicas().iter().map(|replica| field(replica.app::<Keyed>().stats().unwrap())).sum()
}

/// Starts replicas, and gives each key the count 1.
async fn start_counted(
    cluster: &TestCluster,
    replicas: usize,
    app: impl AsyncFn(Cluster) -> Keyed + 'static,
) {
    cluster.start(replicas, app).await;
    sleep(secs(3)).await;
    assert_eq!(all(cluster, 0, Step::Add(1)).await, [1; KEYS]);
}

/// Returns the number of states that all replicas have ever counted as lost for `reason`.
fn lost(cluster: &TestCluster, reason: &str) -> u64 {
    let metrics =
        cluster.all_replicas().into_iter().flat_map(|replica| replica.node().metrics().keyed.into_values());
    metrics.filter_map(|keyed| keyed.lost_states.get(reason).copied()).sum()
}

/// Runs one replica of another release beside the existing replicas while `during` runs.
async fn with_canary(cluster: &TestCluster, release: Configure, during: impl AsyncFnOnce()) {
    cluster.start(1, app_with(&None, release)).await;
    sleep(secs(3)).await;
    during().await;
    cluster.terminate(cluster.replicas().len() - 1, secs(10)).await;
}

fn in_both_modes(test: impl AsyncFn(TestCluster, Option<MemoryLeaseStore>)) {
    for lease_store in both_modes() {
        TestCluster::run(1, async |cluster| test(cluster, lease_store).await);
    }
}

#[test]
fn backups_are_restored_without_requests_so_states_survive_down_to_one_replica() {
    in_both_modes(async |cluster, lease_store| {
        start_counted(&cluster, 4, app(&lease_store)).await;
        for survivors in [3, 2, 1] {
            cluster.kill(0).await;
            sleep(secs(20)).await;
            let unprotected = if survivors == 1 { KEYS } else { 0 };
            assert_eq!(total(&cluster, |stats| stats.unprotected_states), unprotected);
            assert_eq!(total(&cluster, |stats| stats.backups), KEYS - unprotected);
        }
        assert_eq!(cluster.node(0).metrics().keyed["counter"].unprotected_states, KEYS as u64);
        assert_eq!(all(&cluster, 0, Step::Add(1)).await, [2; KEYS]);
        assert_eq!(counted_losses(&cluster), 0);
    });
}

#[test]
fn leave_ends_only_when_its_states_have_two_copies_again() {
    in_both_modes(async |cluster, lease_store| {
        start_counted(&cluster, 3, app(&lease_store)).await;
        assert_eq!(cluster.terminate(0, secs(10)).await.lost_states, 0);
        cluster.kill(0).await;
        sleep(secs(1)).await;
        assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);
    });
}

#[test]
fn last_replica_counts_the_states_that_it_takes_with_it() {
    in_both_modes(async |cluster, lease_store| {
        start_counted(&cluster, 1, app(&lease_store)).await;
        assert_eq!(cluster.terminate(0, secs(5)).await.lost_states, KEYS as u64);
        assert_eq!(counted_losses(&cluster), KEYS as u64);
    });
}

#[test]
fn silent_backup_is_replaced_and_its_outdated_copy_never_comes_back() {
    in_both_modes(async |cluster, lease_store| {
        start_counted(&cluster, 3, app(&lease_store)).await;
        let (counters, owner) = (cluster.app::<Keyed>(0), cluster.node(0).view().local().id.clone());
        let own = (0..KEYS).map(|key| counters.at(&key.to_string()));
        let own: Vec<_> = own.filter(|counter| counter.node().as_ref() == Some(&owner)).collect();
        let (stopped, changed) = own.split_at(own.len() / 2);
        // Only the link to one backup fails, so that replica stays a member, and keeps its copies.
        cluster.partition(&[0], &[1]);
        let began = Instant::now();
        let first = join_all(own.iter().map(|counter| counter.ask(&Step::Add(1), secs(5)))).await;
        assert_eq!(first, vec![Ok(2); own.len()]);
        assert!(began.elapsed() > ms(400), "no response has waited for the silent backup");
        // The network still holds those changes for the old backup, but never the following ones.
        let stops = join_all(stopped.iter().map(|counter| counter.ask(&Step::Stop, secs(5))));
        let changes = join_all(changed.iter().map(|counter| counter.ask(&Step::Add(1), secs(5))));
        let (stops, changes) = tokio::join!(stops, changes);
        assert_eq!((stops, changes), (vec![Ok(2); stopped.len()], vec![Ok(3); changed.len()]));

        let keys: Vec<_> =
            (0..KEYS).filter(|key| counters.at(&key.to_string()).node().as_ref() == Some(&owner)).collect();
        cluster.kill(0).await;
        cluster.heal();
        sleep(secs(1)).await;
        let counts = all(&cluster, 0, READ).await;
        let expected = [vec![0; stopped.len()], vec![3; changed.len()]].concat();
        assert_eq!(Vec::from_iter(keys.iter().map(|key| counts[*key])), expected);
    });
}

#[test]
fn changes_by_timers_get_a_backup_and_reads_cause_no_traffic() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 2, app(&None)).await;
        let (counters, own) = (cluster.app::<Keyed>(0), cluster.node(0).view().local().id.clone());
        let mut local = (0..KEYS).map(|key| counters.at(&key.to_string()));
        let local = local.find(|counter| counter.node().as_ref() == Some(&own)).unwrap();
        cluster.partition(&[0], &[1]);
        assert_eq!(local.ask(&READ, ms(100)).await, Ok(1), "a read needs no other replica");
        cluster.heal();

        all(&cluster, 0, Step::AddLater(secs(1))).await;
        sleep(ms(1100)).await;
        cluster.kill(0).await;
        sleep(secs(1)).await;
        assert_eq!(all(&cluster, 0, READ).await, [2; KEYS]);
    });
}

#[test]
fn actor_that_panics_or_cannot_be_saved_continues_from_its_last_saved_state() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 2, app(&None)).await;
        let counter = cluster.app::<Keyed>(0).at("0");
        for (step, why) in
            [(Step::AddAndPanic, ""), (Step::BecomeUnencodable, "key"), (Step::Grow(5 << 20), "too large")]
        {
            let error = counter.ask(&step, secs(5)).await.unwrap_err();
            assert!(error.is_outcome_unknown() && error.to_string().contains(why), "{error}");
            assert_eq!(counter.ask(&READ, secs(5)).await, Ok(1));
        }
        sleep(secs(1)).await;
        assert_eq!((total(&cluster, |stats| stats.failed_saves as usize), counted_losses(&cluster)), (2, 0));
    });
}

#[test]
fn release_without_keep_state_counts_the_states_that_it_ends() {
    in_both_modes(async |cluster, lease_store| {
        start_counted(&cluster, 2, app(&lease_store)).await;
        cluster.start(1, app_with(&lease_store, |counters| counters)).await;
        let ended = all(&cluster, 0, READ).await.iter().filter(|count| **count == 0).count();
        assert!(ended > 0);

        sleep(secs(25)).await;
        assert_eq!(counted_losses(&cluster), 0);
        sleep(secs(10)).await;
        assert_eq!(
            (counted_losses(&cluster), total(&cluster, |stats| stats.backups)),
            (ended as u64, KEYS - ended)
        );
    });
}

#[test]
fn first_release_with_keep_state_restarts_the_actors_of_the_previous_one() {
    in_both_modes(async |cluster, lease_store| {
        start_counted(&cluster, 2, app_with(&lease_store, KeyedBuilder::resume_after_move)).await;
        cluster
            .rolling_deploy(app_with(&lease_store, |counters| counters.keep_state().resume_after_move()))
            .await;
        sleep(secs(1)).await;
        assert_eq!((total(&cluster, |stats| stats.keys), counted_losses(&cluster)), (KEYS, 0));
    });
}

#[test]
fn threads_that_are_blocked_on_all_replicas_lose_no_state() {
    in_both_modes(async |cluster, lease_store| {
        start_counted(&cluster, 2, app(&lease_store)).await;
        tokio::join!(cluster.block(0, secs(20)), cluster.block(1, secs(20)));
        sleep(secs(10)).await;
        assert_eq!(all(&cluster, 0, Step::Add(1)).await, [2; KEYS]);
        assert_eq!(counted_losses(&cluster), 0);
    });
}

#[test]
fn loss_of_both_copies_is_reported_to_the_actors_and_to_operators() {
    TestCluster::run(1, async |cluster| {
        start_counted(&cluster, 4, app(&None)).await;
        let (first, second) = (cluster.kill(0), cluster.kill(1));
        tokio::join!(first, second);
        sleep(secs(10)).await;
        let mut counts = all(&cluster, 0, READ).await;
        counts.sort_unstable();
        counts.dedup();
        assert_eq!(counts, [1, MAYBE_LOST]);
        assert!((100..250).contains(&total(&cluster, |stats| stats.lost_slots as usize)));
    });
}
