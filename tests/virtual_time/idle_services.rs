//! Idle services do no needless work, and still react on time to whatever ends the idle period.
//!
//! The unit tests of `services/src/keyed/slot_table` count the work of idle hosts of keyed actors.

use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::metrics::RateLimitMetrics;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, PeerMessage};
use actix_memberlist_services::rate_limit::RateLimiter;
use actix_memberlist_services::{Keyed, KeyedBuilder, KeyedStats, Services};
use memberlist_tests::{cluster_test, ms, secs, wakeups_during};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

/// Long enough for everything that follows a start to end.
const IDLE: Duration = secs(90);

/// The interval at which the services check whatever has no event.
const TICK: Duration = ms(250);

const KEYS: usize = 30;

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("key-{number}"))
}

#[derive(Clone, Default, Message, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Counter(u32);

impl PeerMessage for Counter {
    const KIND: &'static str = "counter";
}

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "u32")]
struct Increment;

impl PeerMessage for Increment {
    const KIND: &'static str = "increment";
}

impl Actor for Counter {
    type Context = Context<Self>;
}

impl Handler<Increment> for Counter {
    type Result = u32;

    fn handle(&mut self, _: Increment, _: &mut Context<Self>) -> u32 {
        self.0 += 1;
        self.0
    }
}

async fn counters(node: &Cluster, idle: Duration) -> KeyedBuilder<Counter> {
    let services = Services::start(node).await.unwrap();
    services.keyed("counter", async |_| Ok(Counter(0))).handles::<Increment>().idle(idle)
}

/// Starts three hosts that keep their states, increments each key, and lets the hosts rest.
async fn start_idle_hosts(cluster: &TestCluster, idle_timeout: Duration) {
    cluster
        .start(3, async move |node| counters(&node, idle_timeout).await.keep_state().start().unwrap())
        .await;
    cluster.run_for(secs(5)).await;
    assert_increments_to(cluster, 1).await;
    cluster.run_for(IDLE).await;
}

async fn assert_increments_to(cluster: &TestCluster, expected: u32) {
    for key in keys() {
        let count = cluster.app::<Keyed>(0).at(&key).ask(&Increment, secs(10)).await;
        assert_eq!(count.unwrap(), expected, "{key}");
    }
}

fn total(cluster: &TestCluster, field: fn(KeyedStats) -> usize) -> usize {
    cluster.replicas().iter().map(|replica| field(replica.app::<Keyed>().stats().unwrap())).sum()
}

async fn wait_until_declared_dead(cluster: &TestCluster) {
    let replicas = cluster.replicas();
    while replicas.iter().any(|replica| replica.node().view().alive_count() > replicas.len()) {
        sleep(ms(10)).await;
    }
}

#[cluster_test]
async fn idle_host_answers_a_new_key_and_counts_it_within_a_tick(cluster: TestCluster) {
    start_idle_hosts(&cluster, secs(3600)).await;

    let began = Instant::now();
    cluster.app::<Keyed>(0).at("new").ask(&Increment, secs(1)).await.unwrap();
    assert!(began.elapsed() < ms(20), "the request took {:?}", began.elapsed());

    cluster.run_for(TICK).await;
    assert_eq!(total(&cluster, |stats| stats.keys), KEYS + 1);
    assert_eq!(total(&cluster, |stats| stats.backups), KEYS + 1);
}

#[cluster_test]
async fn idle_hosts_take_over_from_a_crashed_peer_and_restore_the_backups(cluster: TestCluster) {
    start_idle_hosts(&cluster, secs(3600)).await;

    cluster.kill(2).await;
    wait_until_declared_dead(&cluster).await;
    cluster.run_for(2 * TICK).await;
    assert_eq!(total(&cluster, |stats| stats.open_slots), 1024);
    assert_eq!(total(&cluster, |stats| stats.backups), KEYS);
    assert_increments_to(&cluster, 2).await;
}

#[cluster_test]
async fn idle_host_hands_off_its_slots_when_it_is_drained(cluster: TestCluster) {
    start_idle_hosts(&cluster, secs(3600)).await;

    cluster.drain(2).await;
    cluster.run_for(3 * TICK).await;
    assert_eq!(cluster.app::<Keyed>(2).stats().unwrap().open_slots, 0);
    assert_eq!(total(&cluster, |stats| stats.open_slots), 1024);
    assert_increments_to(&cluster, 2).await;
}

#[cluster_test]
async fn idle_host_loses_its_keys_when_its_thread_is_blocked_for_five_seconds(cluster: TestCluster) {
    start_idle_hosts(&cluster, secs(3600)).await;

    let open_slots = |number| cluster.app::<Keyed>(number).stats().unwrap().open_slots;
    let check = async {
        sleep(secs(5) + 3 * TICK).await;
        assert_eq!(open_slots(0) + open_slots(1), 1024);
    };
    tokio::join!(cluster.block(2, secs(10)), check);
    assert_increments_to(&cluster, 2).await;
}

#[cluster_test]
async fn kept_states_expire_on_time_on_idle_hosts(cluster: TestCluster) {
    start_idle_hosts(&cluster, IDLE + secs(6)).await;
    assert_eq!(total(&cluster, |stats| stats.keys + stats.backups), 2 * KEYS);

    // A kept state outlasts the idle timeout by a sixteenth.
    cluster.run_for(secs(12) + 2 * TICK).await;
    assert_eq!(total(&cluster, |stats| stats.keys + stats.backups), 0);
}

/// Starts three limiters that allow one request in each `period`, and lets them rest.
async fn start_idle_limiters(cluster: &TestCluster, period: Duration) {
    let app = async move |node: Cluster| {
        let services = Services::start(&node).await.unwrap();
        // Otherwise the limiter's timers would fire together with the registry's.
        sleep(ms(70)).await;
        services.rate_limiter("api", 1, period).start().unwrap()
    };
    cluster.start(3, app).await;
    cluster.run_for(IDLE).await;
}

/// Checks each key on the first replica, and returns the number of allowed requests.
async fn allowed(cluster: &TestCluster) -> usize {
    let mut allowed = 0;
    for key in keys() {
        allowed += usize::from(cluster.app::<RateLimiter>(0).check(&key).await.is_allowed);
    }
    allowed
}

fn total_metric(cluster: &TestCluster, metric: fn(&RateLimitMetrics) -> u64) -> usize {
    let replicas = cluster.replicas();
    replicas.iter().map(|replica| metric(&replica.node().metrics().rate_limits["api"]) as usize).sum()
}

#[test]
fn rate_limiter_whose_keys_are_repaid_costs_no_more_than_its_open_links() {
    let without_limiter = TestCluster::run(1, async |cluster| {
        cluster.start(3, async |node| Services::start(&node).await.unwrap()).await;
        cluster.run_for(2 * IDLE).await;
        // A message keeps its link open for the next minute.
        for peer in cluster.replicas().iter().flat_map(|replica| replica.node().peers()) {
            let _ = peer.send(&Counter(0)).unwrap().await;
        }
        wakeups_during(secs(60)).await
    });
    let with_limiter = TestCluster::run(1, async |cluster| {
        start_idle_limiters(&cluster, secs(10)).await;
        assert_eq!(allowed(&cluster).await, KEYS);
        cluster.run_for(IDLE).await;
        wakeups_during(secs(60)).await
    });

    // One timer that ticks on each replica would add 720.
    assert!(with_limiter < without_limiter + 200, "{with_limiter} and {without_limiter} wake-ups");
}

#[cluster_test]
async fn idle_rate_limiter_updates_its_metrics_within_a_tick_and_drops_repaid_keys(cluster: TestCluster) {
    start_idle_limiters(&cluster, secs(10)).await;

    for round in 1..=2 {
        assert_eq!(allowed(&cluster).await, KEYS);
        cluster.run_for(TICK).await;
        assert_eq!(total_metric(&cluster, |metrics| metrics.allowed), round * KEYS);
        assert_eq!(total_metric(&cluster, |metrics| metrics.keys), KEYS);

        // Each slot is swept every four seconds.
        cluster.run_for(secs(10 + 4)).await;
        assert_eq!(total_metric(&cluster, |metrics| metrics.keys), 0);
        cluster.run_for(IDLE).await;
    }
}

#[cluster_test]
async fn idle_rate_limiter_passes_its_keys_on_when_it_is_drained(cluster: TestCluster) {
    start_idle_limiters(&cluster, secs(3600)).await;
    assert_eq!(allowed(&cluster).await, KEYS);
    cluster.run_for(IDLE).await;

    cluster.drain(2).await;
    cluster.run_for(2 * TICK).await;
    cluster.kill(2).await;
    assert_eq!(allowed(&cluster).await, 0);
}

#[cluster_test]
async fn idle_rate_limiter_replaces_a_crashed_owner(cluster: TestCluster) {
    start_idle_limiters(&cluster, secs(3600)).await;

    cluster.kill(2).await;
    wait_until_declared_dead(&cluster).await;
    // The slots of a crashed owner are orphaned for half a second.
    cluster.run_for(ms(500)).await;
    assert_eq!(allowed(&cluster).await, KEYS);
    cluster.run_for(TICK).await;
    assert_eq!(total_metric(&cluster, |metrics| metrics.fallbacks), 0);
}
