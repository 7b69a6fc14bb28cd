//! Claims: which actor holds a name after partitions and restarts, standby nodes, and singleton jobs.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use actix::prelude::*;
use actix_memberlist::{Config, MemberState};
use actix_memberlist_services::{Ended, Registration, Services, ServicesError};
use futures_util::FutureExt;
use memberlist_tests::campaign::{by_tier, seeds, spawn};
use memberlist_tests::faults::stall_for;
use memberlist_tests::{World, addr, ms, paused, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, timeout};

use super::actors::{Desk, PROPAGATION_DELAY, Quote, cluster, with_cluster};

/// Long enough for each side of a partition to declare the other one dead.
const DETECTION_DELAY: std::time::Duration = secs(60);

/// Claims a name for a new actor. `node` is the index of the node that `services` belongs to.
fn claim(services: &Services, name: &str, node: usize) -> Result<Registration, ServicesError> {
    services.claim::<Quote>(name, Desk(node as u32).start())
}

/// Returns the node that holds a name. Panics with `context` unless all nodes agree.
fn holder(nodes: &[Services], name: &str, context: &str) -> Option<String> {
    let holders_seen_by = |services: &Services| -> Vec<String> {
        let entries = services.list(name).unwrap();
        entries.iter().map(|entry| entry.node().name().to_owned()).collect()
    };
    let views: Vec<_> = nodes.iter().map(holders_seen_by).collect();

    let holders = &views[0];
    let all_agree = views.iter().all(|view| view == holders);
    assert!(all_agree, "{context}: the nodes disagree about {name:?}: {views:?}");
    assert!(holders.len() <= 1, "{context}: {name:?} has several holders: {views:?}");
    holders.first().cloned()
}

/// Partitions the cluster. `sides[i]` is the side that node `i` is on.
fn cut(world: &World, sides: &[usize]) {
    for from in 0..sides.len() {
        for to in 0..sides.len() {
            if sides[from] != sides[to] {
                world.network.cut(addr(from), addr(to));
            }
        }
    }
}

async fn until_all_are_alive(world: &World, context: &str) {
    let size = world.nodes.len();
    let are_all_alive =
        |world: &World| (0..size).all(|node| world.all_hold(0..size, node, MemberState::Alive));
    let healed = world.wait_until(secs(300), are_all_alive).await;
    assert!(healed.is_some(), "{context}: the cluster has not healed");
}

#[test]
fn claim_stays_with_the_successor_after_a_partition_and_the_old_holder_is_notified() {
    with_cluster(1, 3, async |world, nodes| {
        let stale = claim(&nodes[0], "account/7", 0).unwrap();
        sleep(secs(10)).await;
        cut(&world, &[0, 1, 1]);
        sleep(secs(30)).await;
        let fresh = claim(&nodes[1], "account/7", 1).unwrap();
        sleep(secs(600)).await;
        world.network.heal();
        until_all_are_alive(&world, "").await;
        sleep(secs(1)).await;
        assert_eq!(holder(&nodes, "account/7", "healed").as_deref(), Some("n001"));
        assert_eq!(
            (stale.ended().now_or_never(), fresh.ended().now_or_never()),
            (Some(Ended::Replaced), None)
        );
    });
}

#[test]
fn claim_of_a_partitioned_node_ends_even_if_its_successor_has_released_the_name() {
    with_cluster(2, 4, async |world, nodes| {
        let stale = claim(&nodes[0], "account/7", 0).unwrap();
        sleep(secs(10)).await;
        cut(&world, &[0, 1, 1, 1]);
        sleep(secs(30)).await;
        let fresh = claim(&nodes[1], "account/7", 1).unwrap();
        sleep(secs(30)).await;
        drop(fresh);
        sleep(secs(30)).await;
        world.network.heal();
        until_all_are_alive(&world, "").await;
        sleep(secs(2)).await;
        assert_eq!(holder(&nodes, "account/7", "healed"), None);
        assert_eq!(stale.ended().now_or_never(), Some(Ended::Replaced));
        let _anew = claim(&nodes[0], "account/7", 0).unwrap();
        sleep(PROPAGATION_DELAY).await;
        assert_eq!(holder(&nodes, "account/7", "claimed again").as_deref(), Some("n000"));
    });
}

#[test]
fn claim_reaches_all_nodes_promptly_after_a_partition_into_three_sides() {
    for seed in seeds(0..4) {
        with_cluster(seed, 5, async |world, nodes| {
            sleep(secs(10)).await;
            cut(&world, &[0, 1, 2, 0, 2]);
            sleep(secs(10)).await;
            let _held = [0, 1, 2].map(|by| claim(&nodes[by], &format!("side/{by}"), by).unwrap());
            sleep(secs(10)).await;

            world.network.heal();
            until_all_are_alive(&world, "").await;
            sleep(secs(2)).await;
            for by in 0..3 {
                assert!(holder(&nodes, &format!("side/{by}"), &format!("seed {seed}")).is_some());
            }
        });
    }
}

/// Runs one random partition. The seed selects the sides, the duration, and which nodes claim which name
/// when. Afterwards, the holder must match the rules of `Services::claim`.
///
/// The name "old" has a holder before the partition, and the name "new" has none.
async fn partition(seed: u64) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let size = rng.random_range(2..=7);
    let (world, nodes) = cluster(seed, size).await;
    let side_count = rng.random_range(1..4);
    let sides: Vec<usize> = (0..size).map(|_| rng.random_range(0..side_count)).collect();
    let context = format!("seed {seed}: parts {sides:?}");

    let first_holder = rng.random_range(0..size);
    let mut registrations = vec![claim(&nodes[first_holder], "old", first_holder).unwrap()];
    sleep(ms(rng.random_range(10_000..60_000))).await;
    cut(&world, &sides);
    // Some claims are made before the partition is detected.
    sleep(ms(rng.random_range(0..40_000))).await;

    let mut winner_of_old = first_holder;
    let mut winner_of_new = None;
    for node in 0..size {
        let is_passive: bool = rng.random();
        if is_passive {
            continue;
        }
        let side_size = sides.iter().filter(|side| **side == sides[node]).count();

        match claim(&nodes[node], "old", node) {
            Ok(registration) => {
                registrations.push(registration);
                // Between equal halves, the later claim wins.
                if 2 * side_size >= size {
                    winner_of_old = node;
                }
            }
            Err(error) => assert!(matches!(error, ServicesError::Taken(_)), "{context}: {error}"),
        }

        if let Ok(registration) = claim(&nodes[node], "new", node) {
            registrations.push(registration);
            // Without a previous holder, only the start times of the nodes break a tie between equal halves.
            if 2 * side_size > size {
                winner_of_new = Some(node);
            }
        }
        sleep(ms(rng.random_range(0..20_000))).await;
    }

    // Wait until every node has detected the partition. Otherwise a node would still count the members on the
    // other side.
    sleep(secs(10)).await;
    world.network.heal();
    until_all_are_alive(&world, &context).await;
    sleep(secs(60)).await;

    let holder_of_old = holder(&nodes, "old", &context);
    assert_eq!(holder_of_old, Some(node_name(winner_of_old)), "{context}, held by {first_holder}");
    let holder_of_new = holder(&nodes, "new", &context);
    if let Some(winner) = winner_of_new {
        assert_eq!(holder_of_new, Some(node_name(winner)), "{context}");
    }
    assert_only_losers_are_notified(&nodes, &registrations, &context);

    for node in &world.nodes {
        node.shutdown().await;
    }
}

fn node_name(node: usize) -> String {
    format!("n{node:03}")
}

fn assert_only_losers_are_notified(nodes: &[Services], registrations: &[Registration], context: &str) {
    for registration in registrations {
        let entry = registration.entry();
        let is_holder = holder(nodes, entry.name(), context).as_deref() == Some(entry.node().name());
        let expected_end = if is_holder { None } else { Some(Ended::Replaced) };
        assert_eq!(registration.ended().now_or_never(), expected_end, "{context}: {entry:?}");
    }
}

#[test]
fn claim_belongs_to_the_side_with_at_least_half_of_the_members_after_any_partition() {
    seeds(0..by_tier(20, 20, 1000)).run(|seed| paused(partition(seed)));
}

#[test]
fn claim_by_majority_is_refused_and_ends_without_a_quorum() {
    with_cluster(3, 5, async |world, nodes| {
        let strict: Vec<_> = nodes.iter().map(Services::by_majority).collect();
        let held = claim(&strict[0], "leader", 0).unwrap();
        cut(&world, &[0, 0, 1, 1, 1]);
        sleep(DETECTION_DELAY).await;
        assert_eq!(held.ended().now_or_never(), Some(Ended::NoMajority));
        assert_eq!(claim(&strict[1], "leader", 1).unwrap_err(), ServicesError::NoMajority);
        let _taken = claim(&strict[2], "leader", 2).unwrap();
        world.network.heal();
        until_all_are_alive(&world, "").await;
        sleep(secs(5)).await;
        assert_eq!(holder(&nodes, "leader", "healed").as_deref(), Some("n002"));
    });
}

#[test]
fn registry_is_not_ready_for_claims_until_it_has_synced() {
    with_cluster(4, 2, async |mut world, nodes| {
        let desk = Desk(0).start();
        let _kept: Vec<_> = (0..20_000)
            .map(|i| nodes[0].register::<Quote>(&format!("session/{i}"), desk.clone()).unwrap())
            .collect();
        let _leader = claim(&nodes[0], "leader", 0).unwrap();
        sleep(secs(30)).await;
        world.start(1).await;
        let services = Services::start(&world.nodes[2]).await.unwrap();
        assert!(services.is_ready(), "a node without peers should be ready");
        world.join([2]).await;
        sleep(ms(5)).await;
        assert!(!services.is_ready());
        assert_eq!(claim(&services, "leader", 2).unwrap_err(), ServicesError::NotReady);
        services.ready().await.unwrap();
        assert!(matches!(claim(&services, "leader", 2), Err(ServicesError::Taken(_))));
        assert_eq!(services.size().0, 20_001);
    });
}

#[test]
fn registry_starts_immediately_if_peers_have_no_registry() {
    paused(async {
        let world = World::cluster(5, Config::lan(), 4).await;
        for node in &world.nodes {
            let begin = Instant::now();
            let services = Services::start(node).await.unwrap();
            assert!(services.is_ready() && begin.elapsed() < ms(100), "{:?}", begin.elapsed());
        }
    });
}

#[test]
fn new_standby_waits_up_to_five_seconds_for_the_entries_of_members_that_have_just_appeared() {
    for (stall, may_claim) in [(secs(3), false), (secs(20), true)] {
        with_cluster(7, 2, async |mut world, old| {
            let _held = claim(&old[0], "leader", 0).unwrap();
            // Two new nodes complete their registries before they meet the old nodes.
            world.start(2).await;
            world.join_to(3, 2).await;
            let new = Services::start(&world.nodes[2]).await.unwrap();
            sleep(secs(5)).await;

            world.join_to(2, 0).await;
            for old_node in 0..2 {
                stall_for(world.network.clone(), addr(old_node), addr(2), stall);
            }

            let standby = timeout(secs(6), new.stand_by::<Quote>("leader", Desk(2).start())).await;
            assert_eq!(standby.is_ok(), may_claim, "after a stall of {stall:?}");
        });
    }
}

/// Tracks the runs of a job.
#[derive(Clone, Default)]
struct Running {
    /// The nodes that are running the job.
    nodes: Rc<RefCell<Vec<usize>>>,
    /// The highest number of concurrent runs so far.
    peak: Rc<Cell<usize>>,
}

/// A guard that counts a node as running the job.
struct RunGuard {
    running: Running,
    node: usize,
}

impl Running {
    fn begin(&self, node: usize) -> RunGuard {
        let mut nodes = self.nodes.borrow_mut();
        nodes.push(node);
        self.peak.update(|peak| peak.max(nodes.len()));
        RunGuard { running: self.clone(), node }
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        self.running.nodes.borrow_mut().retain(|node| *node != self.node);
    }
}

/// Lets a node compete for a job that never ends.
fn run_job(services: &Services, node: usize, running: &Running) {
    let services = services.clone();
    let running = running.clone();
    spawn(async move {
        let job = async || {
            let _guard = running.begin(node);
            std::future::pending::<()>().await;
        };
        let _ = services.while_claimed("cron", job).await;
    });
}

#[test]
fn job_runs_on_one_node_at_a_time_while_the_others_stand_by_and_take_over() {
    for (seed, crash) in [(1, false), (2, true)] {
        with_cluster(seed, 10, async |world, nodes| {
            let running = Running::default();
            for (i, services) in nodes.iter().enumerate() {
                run_job(services, i, &running);
            }
            for left in (7..=9).rev() {
                sleep(secs(20)).await;
                let now = running.nodes.borrow().clone();
                assert_eq!((now.len(), running.peak.get()), (1, 1), "{now:?}");
                assert_eq!(nodes[now[0]].standing_by("cron").len(), left);
                if !crash {
                    world.nodes[now[0]].leave(secs(2)).await.unwrap();
                }
                world.kill(now[0]).await;
            }
            sleep(secs(20)).await;
            assert_eq!((running.nodes.borrow().len(), running.peak.get()), (1, 1));
        });
    }
}

#[test]
fn job_is_dropped_when_its_node_loses_the_name_and_returns_its_result() {
    with_cluster(6, 3, async |world, nodes| {
        let running = Running::default();
        run_job(&nodes[0], 0, &running);
        sleep(secs(5)).await;
        cut(&world, &[0, 1, 1]);
        sleep(secs(30)).await;
        run_job(&nodes[1], 1, &running);
        sleep(secs(30)).await;
        assert_eq!(*running.nodes.borrow(), [0, 1], "the job should run once on each side");
        world.network.heal();
        until_all_are_alive(&world, "").await;
        sleep(secs(2)).await;
        assert_eq!(*running.nodes.borrow(), [1]);
        assert_eq!(nodes[2].standing_by("cron"), [world.id(0)]);
        assert_eq!(nodes[2].while_claimed("once", async || 7).await, Ok(7));
        sleep(PROPAGATION_DELAY).await;
        assert_eq!(holder(&nodes, "once", "done"), None);
    });
}
