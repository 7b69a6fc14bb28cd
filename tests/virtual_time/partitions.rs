//! Partition healing. After a partition of minutes or a day, the cluster must merge again promptly and
//! without intervention.
//!
//! A release build uses larger clusters. The longest test runs only with
//! `cargo test --release -p memberlist-tests --features full partitions:: -- --ignored`.

use std::net::SocketAddr;
use std::time::{Duration, Instant as RealInstant};

use actix_memberlist::metrics::Metrics;
use actix_memberlist::{Config, Member, MemberState, Until, View};
use memberlist_tests::campaign::{by_tier, seeds};
use memberlist_tests::{World, addr, paused, secs};
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;
use tokio::time::sleep;

/// Maximum time for views to converge after the network heals.
const HEAL_TIMEOUT: Duration = secs(30);

const MINUTE: Duration = secs(60);

/// Exceeds the retention of members that left, and of the last incarnation of reaped members.
const DAY: Duration = secs(25 * 3600);

/// A partition that separates `apart` of `nodes` nodes from the rest for `time`.
#[derive(Clone, Copy, Debug)]
struct Split {
    nodes: usize,
    apart: usize,
    time: Duration,
}

/// Counts of the cluster's activity.
#[derive(Debug)]
struct Activity {
    suspicions: u64,
    datagrams: u64,
    push_pulls: u64,
}

impl Activity {
    fn since_start(world: &World) -> Self {
        Self {
            suspicions: suspicions(world),
            datagrams: world.network.stats().datagrams,
            push_pulls: sum(world, |metrics| metrics.states_dialled),
        }
    }

    fn since(&self, earlier: &Self) -> Self {
        Self {
            suspicions: self.suspicions - earlier.suspicions,
            datagrams: self.datagrams - earlier.datagrams,
            push_pulls: self.push_pulls - earlier.push_pulls,
        }
    }
}

/// The result of one run.
#[derive(Debug)]
struct Outcome {
    seed: u64,
    /// Time from the end of the partition until all views converged, or `None` unless they converged and were
    /// still correct 30 seconds later.
    healing_time: Option<Duration>,
    while_healing: Activity,
    /// Number of suspicions in the 30 seconds after convergence.
    later_suspicions: u64,
}

/// Sums a metric over all nodes.
fn sum(world: &World, metric: impl Fn(&Metrics) -> u64) -> u64 {
    world.nodes.iter().map(|node| metric(&node.metrics())).sum()
}

fn suspicions(world: &World) -> u64 {
    sum(world, |metrics| metrics.suspect_messages)
}

/// Returns whether each node in `alive` sees exactly those nodes as alive, at their current incarnations.
fn agree(world: &World, alive: &[usize]) -> bool {
    let views: Vec<_> = alive.iter().map(|node| world.nodes[*node].view()).collect();
    views.iter().all(|view| {
        view.alive_count() == alive.len() && views.iter().all(|peer_view| is_current(view, peer_view.local()))
    })
}

/// Returns whether a view lists a member as alive, with the instance and incarnation of its own record.
fn is_current(view: &View, actual: &Member) -> bool {
    let Some(listed) = view.get(actual.name()) else { return false };
    listed.state == MemberState::Alive && listed.id == actual.id && listed.incarnation == actual.incarnation
}

fn all_agree(world: &World) -> bool {
    let all_nodes: Vec<_> = (0..world.nodes.len()).collect();
    agree(world, &all_nodes)
}

async fn cluster(seed: u64, config: Config, nodes: usize) -> World {
    let mut world = World::new(seed, config).unrecorded();
    world.start(nodes).await;
    world.join(1..nodes).await;
    world.wait_until(MINUTE, all_agree).await.expect("the cluster forms");
    world
}

/// Splits the nodes into two random sides.
fn sides(seed: u64, split: Split) -> [Vec<usize>; 2] {
    let mut nodes: Vec<_> = (0..split.nodes).collect();
    nodes.shuffle(&mut Xoshiro256PlusPlus::seed_from_u64(seed));
    let (separated, rest) = nodes.split_at(split.apart);
    [separated.to_vec(), rest.to_vec()]
}

fn addrs(side: &[usize]) -> Vec<SocketAddr> {
    side.iter().copied().map(addr).collect()
}

/// Partitions a cluster, heals the network, and measures the recovery.
async fn run(seed: u64, split: Split) -> Outcome {
    let world = cluster(seed, Config::lan(), split.nodes).await;
    let [separated, rest] = sides(seed, split);
    world.network.partition(&addrs(&separated), &addrs(&rest));
    sleep(split.time).await;
    for side in [&separated, &rest] {
        // Skip an isolated node, which converges more slowly because its local health degrades first.
        if side.len() > 1 {
            assert!(agree(&world, side), "seed {seed}: a side has not converged after {:?}", split.time);
        }
    }

    let before_healing = Activity::since_start(&world);
    world.network.heal();
    let healing_time = world.wait_until(HEAL_TIMEOUT, all_agree).await;
    let after_healing = Activity::since_start(&world);

    sleep(HEAL_TIMEOUT).await;
    Outcome {
        seed,
        healing_time: if all_agree(&world) { healing_time } else { None },
        while_healing: after_healing.since(&before_healing),
        later_suspicions: suspicions(&world) - after_healing.suspicions,
    }
}

/// Waits for views to converge, and asserts that they stay converged without new suspicions.
async fn assert_heals(world: &World, seed: u64) {
    let healed = world.wait_until(HEAL_TIMEOUT, all_agree).await;
    assert!(healed.is_some(), "seed {seed}: {}", world.disagreements(world.nodes.len()));

    let suspicions_before = suspicions(world);
    sleep(HEAL_TIMEOUT).await;
    assert!(all_agree(world) && suspicions(world) == suspicions_before, "seed {seed}");
}

/// Runs a partition with `seed_count` seeds.
fn campaign(split: Split, seed_count: u64) {
    let start = RealInstant::now();
    let outcomes = seeds(1..seed_count + 1).run(|seed| {
        let outcome = paused(run(seed, split));
        assert!(outcome.healing_time.is_some() && outcome.later_suspicions == 0, "{outcome:#?}");
        // Healing two halves must cause no suspicions. An isolated node may still suspect its peers.
        assert!(outcome.while_healing.suspicions == 0 || split.apart == 1, "{outcome:#?}");
        outcome
    });
    print_summary(split, &outcomes, start.elapsed());
}

fn print_summary(split: Split, outcomes: &[Outcome], real_time: Duration) {
    let mut times: Vec<_> = outcomes.iter().filter_map(|outcome| outcome.healing_time).collect();
    times.sort();
    let slowest = outcomes.iter().max_by_key(|outcome| outcome.healing_time);
    let max = |count: fn(&Outcome) -> u64| outcomes.iter().map(count).max();

    eprintln!(
        "{split:?}: healed {}, median {:?}, longest {:?} (seed {:?}); at most {:?} suspicions while healing, {:?} \
         after, {:?} datagrams, {:?} exchanges; {:?}",
        times.len(),
        times.get(times.len() / 2),
        times.last(),
        slowest.map(|outcome| outcome.seed),
        max(|outcome| outcome.while_healing.suspicions),
        max(|outcome| outcome.later_suspicions),
        max(|outcome| outcome.while_healing.datagrams),
        max(|outcome| outcome.while_healing.push_pulls),
        real_time,
    );
}

/// Returns the number of nodes and of seeds for the ten-minute partitions.
fn ten_minutes() -> (usize, u64) {
    let nodes = if cfg!(debug_assertions) { 16 } else { 100 };
    (nodes, by_tier(3, 3, 20))
}

/// Isolates a node for two seconds while a member changes its metadata. Returns whether the node catches up
/// within five seconds.
fn catches_up(seed: u64, compare_views: bool) -> bool {
    paused(async move {
        // An update that gossip misses would otherwise wait an hour for the next push/pull.
        let config = Config { compare_views, push_pull_interval: 60 * MINUTE, ..Config::lan() };
        let world = cluster(seed, config, 8).await;
        // Wait for the push/pull that follows a join.
        sleep(HEAL_TIMEOUT).await;
        assert_eq!(sum(&world, |metrics| metrics.settlings), 0, "no node has missed an update");

        world.network.partition(&addrs(&[7]), &addrs(&[0, 1, 2, 3, 4, 5, 6]));
        world.nodes[0].set_meta("new".into()).await.expect("the node is running");
        sleep(secs(2)).await;
        world.network.heal();

        let has_caught_up = world.wait_until(secs(5), all_agree).await.is_some();
        if !compare_views {
            assert_eq!(sum(&world, |metrics| metrics.settlings), 0);
        }
        has_caught_up
    })
}

#[test]
fn a_node_that_has_missed_updates_asks_for_them_when_view_digests_differ() {
    let [with, without] = [true, false].map(|on| (1..=8).filter(|seed| catches_up(*seed, on)).count());
    // Even without digests, the node may get the update, because it suspects the member, which then refutes.
    assert!(with == 8 && without <= 4, "{with} and {without} of 8");
}

#[test]
fn halves_merge_within_30s_after_a_ten_minute_partition() {
    let (nodes, seeds) = ten_minutes();
    campaign(Split { nodes, apart: nodes / 2, time: 10 * MINUTE }, seeds);
}

#[test]
fn isolated_node_rejoins_within_30s_after_a_ten_minute_partition() {
    let (nodes, seeds) = ten_minutes();
    campaign(Split { nodes, apart: 1, time: 10 * MINUTE }, seeds);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build")]
fn ten_nodes_merge_within_30s_after_a_25_hour_partition() {
    campaign(Split { nodes: 10, apart: 5, time: DAY }, 2);
    campaign(Split { nodes: 10, apart: 1, time: DAY }, 2);
}

#[test]
#[ignore = "takes minutes: `.ci/run nightly` runs it"]
fn hundred_nodes_merge_within_30s_after_a_25_hour_partition() {
    paused(async {
        let world = cluster(1, Config::lan(), 100).await;
        let (alone, one, other) = ([0], (1..50).collect::<Vec<_>>(), (50..100).collect::<Vec<_>>());
        world.network.partition(&addrs(&alone), &addrs(&[&one[..], &other].concat()));
        world.network.partition(&addrs(&one), &addrs(&other));
        sleep(DAY).await;
        assert!(agree(&world, &alone) && agree(&world, &one) && agree(&world, &other));
        world.network.heal();
        assert_heals(&world, 1).await;
    });
}

/// Control test: without reconnection attempts, the halves stay apart. Healing in the other tests is
/// therefore not accidental.
#[test]
fn halves_do_not_meet_again_with_a_heal_interval_of_zero() {
    paused(async {
        let world = cluster(1, Config { heal_interval: Duration::ZERO, ..Config::lan() }, 8).await;
        world.network.partition(&addrs(&[0, 1, 2, 3]), &addrs(&[4, 5, 6, 7]));
        sleep(10 * MINUTE).await;
        world.network.heal();
        assert_eq!(world.wait_until(10 * MINUTE, all_agree).await, None);
        assert!(agree(&world, &[0, 1, 2, 3]) && agree(&world, &[4, 5, 6, 7]));
        assert_eq!(sum(&world, |metrics| metrics.heal_attempts), 0);
    });
}

#[test]
fn one_way_partition_heals() {
    for seed in seeds(1..4) {
        paused(async move {
            let world = cluster(seed, Config::lan(), 10).await;
            for i in 0..5 {
                for j in 5..10 {
                    world.network.cut(addr(i), addr(j));
                }
            }
            sleep(10 * MINUTE).await;
            assert!(!all_agree(&world), "seed {seed}: the cut had no effect");
            world.network.heal();
            assert_heals(&world, seed).await;
        });
    }
}

#[test]
fn deaths_leaves_and_restarts_during_a_partition_are_known_to_all_after_it() {
    for seed in seeds(1..1 + by_tier(3, 3, 100)) {
        paused(async move {
            let mut world = cluster(seed, Config::lan(), 12).await;
            let (one, other): (Vec<_>, Vec<_>) = (0..12).partition(|i| i % 2 == 0);
            world.network.partition(&addrs(&one), &addrs(&other));
            sleep(3 * MINUTE).await;
            // On each side, one node crashes, one leaves and one restarts.
            for i in [2, 3] {
                world.kill(i).await;
            }
            for i in [4, 5] {
                world.nodes[i].leave(secs(5)).await.expect("the node is running");
                world.kill(i).await;
            }
            for i in [6, 7] {
                let run = world.nodes[i].view().local().id.clone();
                world.kill(i).await;
                world.nodes[i] = world.builder(i).rng_seed(seed + 1000).start().await.expect("a node starts");
                assert_ne!(world.nodes[i].view().local().id, run);
                let seed_of_its_side = addr(i - 6).to_string();
                world.nodes[i].join(&[&seed_of_its_side]).await.expect("the node joins its side");
            }
            sleep(7 * MINUTE).await;
            world.network.heal();
            let alive = [0, 1, 6, 7, 8, 9, 10, 11];
            // Restarted nodes never learn of members that were already gone.
            let stayed = [0, 1, 8, 9, 10, 11];
            let right = |world: &World| {
                agree(world, &alive)
                    && [2, 3].iter().all(|i| world.all_hold(stayed, *i, MemberState::Dead))
                    && [4, 5].iter().all(|i| world.all_hold(stayed, *i, MemberState::Left))
            };
            let healed = world.wait_until(HEAL_TIMEOUT, right).await;
            assert!(healed.is_some(), "seed {seed}: {}", world.disagreements(12));
            sleep(MINUTE).await;
            assert!(right(&world), "seed {seed}: {}", world.disagreements(12));
        });
    }
}

#[test]
fn restarted_node_without_seeds_is_found() {
    paused(async {
        let mut world = cluster(1, Config::lan(), 5).await;
        world.kill(2).await;
        let gone = world.wait_until(MINUTE, |world| world.all_hold([0, 1, 3, 4], 2, MemberState::Dead)).await;
        assert!(gone.is_some());
        world.nodes[2] = world.builder(2).rng_seed(1000).start().await.expect("a node starts");
        let found = world.wait_until(HEAL_TIMEOUT, all_agree).await;
        assert!(found.is_some(), "{}", world.disagreements(5));
    });
}

#[test]
fn unreachable_seed_is_joined_once_it_is_reachable() {
    paused(async {
        // Only isolated nodes query their seed source, so discovery cannot be what heals this partition.
        let config = Config { discover_interval: Duration::ZERO, ..Config::lan() };
        let mut world = World::new(1, config).unrecorded();
        world.network.partition(&addrs(&[0, 1]), &addrs(&[2, 3]));
        world.add(world.builder(0).seeds(addr(2).to_string())).await;
        world.start(3).await;
        sleep(secs(5)).await;
        world.nodes[1].join(&["10.0.0.1:7946"]).await.expect("a node joins");
        world.nodes[3].join(&["10.0.0.3:7946"]).await.expect("a node joins");
        sleep(10 * MINUTE).await;
        assert!(agree(&world, &[0, 1]) && agree(&world, &[2, 3]));
        world.network.heal();
        assert!(world.wait_until(HEAL_TIMEOUT, all_agree).await.is_some());
    });
}

#[test]
fn reconnects_target_only_dead_members() {
    paused(async {
        let world = cluster(1, Config::lan(), 6).await;
        sleep(10 * MINUTE).await;
        world.nodes[5].leave(secs(5)).await.expect("the node is running");
        sleep(10 * MINUTE).await;
        assert_eq!(sum(&world, |metrics| metrics.heal_attempts), 0);
        world.kill(4).await;
        sleep(10 * MINUTE).await;
        // Four nodes each retry for 120 intervals, minus the time to detect the crash.
        let tried = sum(&world, |metrics| metrics.heal_attempts);
        assert!((400..=490).contains(&tried), "{tried} attempts");
        assert_eq!(sum(&world, |metrics| metrics.heals), 0);
        assert_eq!(world.nodes[5].metrics().heal_attempts, 0, "a node that has left does not reconnect");
    });
}

#[test]
fn dead_members_are_forgotten_in_time_and_not_revived_by_push_pull() {
    paused(async {
        let kept = 5 * MINUTE;
        let config = Config { dead_retention: kept, left_retention: kept, ..Config::lan() };
        let world = cluster(1, config, 6).await;
        world.kill(4).await;
        world.nodes[5].leave(secs(5)).await.expect("the node is running");
        world.kill(5).await;
        sleep(kept - MINUTE).await;
        assert!(world.all_hold(0..4, 4, MemberState::Dead) && world.all_hold(0..4, 5, MemberState::Left));
        sleep(2 * MINUTE).await;
        for _ in 0..60 {
            assert!((0..4).all(|i| world.state(i, 4).is_none() && world.state(i, 5).is_none()));
            sleep(secs(5)).await;
        }
        // A reaped member can join like any other node.
        let back = world.builder(4).rng_seed(1000).start().await.expect("a node starts");
        back.join(&["10.0.0.1:7946"]).await.expect("the join succeeds");
        assert!(back.ready(Until::Members(5), HEAL_TIMEOUT).await.unwrap().is_met());
        assert!(
            world
                .wait_until(HEAL_TIMEOUT, |world| world.all_hold(0..4, 4, MemberState::Alive))
                .await
                .is_some()
        );
    });
}

#[test]
fn a_join_merges_two_halves_that_have_forgotten_each_other() {
    paused(async {
        let kept = 5 * MINUTE;
        let config = Config { dead_retention: kept, heal_interval: Duration::ZERO, ..Config::lan() };
        let world = cluster(1, config, 2).await;
        world.network.partition(&addrs(&[0]), &addrs(&[1]));
        sleep(kept + 2 * MINUTE).await;
        assert!(world.state(0, 1).is_none() && world.state(1, 0).is_none());
        world.network.heal();
        sleep(MINUTE).await;
        assert!(
            world.state(0, 1).is_none() && world.state(1, 0).is_none(),
            "neither node tries to reconnect"
        );
        let joined = world.nodes[1].join(&["10.0.0.1:7946"]).await.expect("the join succeeds");
        assert_eq!(joined.reached.len(), 1);
        assert!(all_agree(&world), "{}", world.disagreements(2));
    });
}

#[test]
fn new_nodes_find_the_other_half_of_a_partition_through_their_seeds() {
    paused(async {
        // Disable periodic queries of the seed source.
        let config = Config { discover_interval: Duration::ZERO, ..Config::lan() };
        let mut world = cluster(1, config, 6).await;
        world.network.partition(&addrs(&[0, 1, 2, 6, 7]), &addrs(&[3, 4, 5]));
        sleep(3 * MINUTE).await;
        let seeds = [0, 3].map(|seed| addr(seed).to_string());
        for i in [6, 7] {
            world.add(world.builder(i).seeds(seeds.clone())).await;
        }
        sleep(MINUTE).await;
        for i in [0, 1, 2] {
            world.kill(i).await;
        }
        sleep(5 * MINUTE).await;
        assert!(agree(&world, &[6, 7]) && agree(&world, &[3, 4, 5]));
        assert!(
            [3, 4, 5].iter().all(|old| world.state(6, *old).is_none()),
            "the new node must not know the other side"
        );
        world.network.heal();
        let alive = [3, 4, 5, 6, 7];
        let found = world.wait_until(HEAL_TIMEOUT, |world| agree(world, &alive)).await;
        assert!(found.is_some(), "{}", world.disagreements(8));
    });
}
