//! Claims: which actor holds a name after partitions and restarts, standby nodes, and singleton jobs.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use actix::prelude::*;
use actix_memberlist::{Config, MemberState};
use actix_memberlist_services::{Ended, Registration, Services, ServicesError};
use futures_util::FutureExt;
use memberlist_tests::campaign::{by_tier, seeds, spawn};
use memberlist_tests::{World, addr, ms, paused, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::actors::{Desk, PROPAGATION_DELAY, Quote, cluster, with_cluster};

/// Long enough for each side of a partition to declare the other one dead.
const DETECTION_DELAY: std::time::Duration = secs(60);

fn claim(services: &Services, name: &str, by: usize) -> Result<Registration, ServicesError> {
    services.claim::<Quote>(name, Desk(by as u32).start())
}

/// Returns the node that holds a name. Panics unless all nodes agree.
fn holder(all: &[Services], name: &str, about: &str) -> Option<String> {
    let held: Vec<Vec<String>> = all
        .iter()
        .map(|services| {
            let entries = services.list(name).unwrap();
            entries.iter().map(|entry| entry.node().name().to_owned()).collect()
        })
        .collect();
    assert!(
        held.iter().all(|names| *names == held[0]),
        "{about}: the nodes disagree about {name:?}: {held:?}"
    );
    assert!(held[0].len() <= 1, "{about}: {name:?} has several holders: {held:?}");
    held[0].first().cloned()
}

/// Partitions the cluster. `parts[i]` is the side that node `i` is on.
fn cut(world: &World, parts: &[usize]) {
    for (a, part) in parts.iter().enumerate() {
        for (b, _) in parts.iter().enumerate().filter(|(_, other)| *other != part) {
            world.network.cut(addr(a), addr(b));
        }
    }
}

async fn until_all_are_alive(world: &World, about: &str) {
    let n = world.nodes.len();
    let agree = |world: &World| (0..n).all(|i| world.all_hold(0..n, i, MemberState::Alive));
    assert!(world.wait_until(secs(300), agree).await.is_some(), "{about}: the cluster has not healed");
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
async fn partition(seed: u64) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let n = rng.random_range(2..=7);
    let (world, nodes) = cluster(seed, n).await;
    let count = rng.random_range(1..4);
    let parts: Vec<usize> = (0..n).map(|_| rng.random_range(0..count)).collect();
    let size = |part: usize| parts.iter().filter(|other| **other == part).count();
    let has_half = |node: usize| 2 * size(parts[node]) >= n;
    let about = format!("seed {seed}: parts {parts:?}");
    let old = rng.random_range(0..n);
    let mut kept = vec![claim(&nodes[old], "old", old).unwrap()];
    // The latest holder on a side with at least half of the nodes, if any.
    let mut right = (old, has_half(old));
    sleep(ms(rng.random_range(10_000..60_000))).await;
    cut(&world, &parts);
    // Some claims are made before the partition is detected.
    sleep(ms(rng.random_range(0..40_000))).await;
    let mut new = None;
    for by in 0..n {
        if rng.random::<bool>() {
            continue;
        }
        match claim(&nodes[by], "old", by) {
            Ok(claimed) => {
                kept.push(claimed);
                // Between equal halves, the later claim wins.
                if has_half(by) {
                    right = (by, true);
                }
            }
            Err(error) => assert!(matches!(error, ServicesError::Taken(_)), "{about}: {error}"),
        }
        if let Ok(claimed) = claim(&nodes[by], "new", by) {
            kept.push(claimed);
            // Without a previous holder, only the start times of the nodes break a tie between equal halves.
            if 2 * size(parts[by]) > n {
                new = Some(by);
            }
        }
        sleep(ms(rng.random_range(0..20_000))).await;
    }
    // Wait until every node has detected the partition. Otherwise a node would still count the members on the
    // other side.
    sleep(secs(10)).await;
    world.network.heal();
    until_all_are_alive(&world, &about).await;
    sleep(secs(60)).await;
    let name = |node: usize| format!("n{node:03}");
    assert_eq!(holder(&nodes, "old", &about), Some(name(right.0)), "{about}, held by {old}");
    let newest = holder(&nodes, "new", &about);
    if let Some(new) = new {
        assert_eq!(newest, Some(name(new)), "{about}");
    }
    for registration in &kept {
        let entry = registration.entry();
        let holds = holder(&nodes, entry.name(), &about).as_deref() == Some(entry.node().name());
        let told = registration.ended().now_or_never();
        assert_eq!(told, (!holds).then_some(Ended::Replaced), "{about}: {entry:?}");
    }
    for node in &world.nodes {
        node.shutdown().await;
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

/// The nodes that are running a job, and the peak number of concurrent runs.
#[derive(Clone, Default)]
struct Running(Rc<RefCell<Vec<usize>>>, Rc<Cell<usize>>);

/// A guard that counts a node as running the job.
struct RunGuard(Running, usize);

impl Running {
    fn begin(&self, node: usize) -> RunGuard {
        self.0.borrow_mut().push(node);
        self.1.set(self.1.get().max(self.0.borrow().len()));
        RunGuard(self.clone(), node)
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        self.0.0.borrow_mut().retain(|node| *node != self.1);
    }
}

fn run_job(services: &Services, node: usize, running: &Running) {
    let (services, running) = (services.clone(), running.clone());
    spawn(async move {
        let job = async || {
            let _runs = running.begin(node);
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
                let now = running.0.borrow().clone();
                assert_eq!((now.len(), running.1.get()), (1, 1), "{now:?}");
                assert_eq!(nodes[now[0]].standing_by("cron").len(), left);
                if !crash {
                    world.nodes[now[0]].leave(secs(2)).await.unwrap();
                }
                world.kill(now[0]).await;
            }
            sleep(secs(20)).await;
            assert_eq!((running.0.borrow().len(), running.1.get()), (1, 1));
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
        assert_eq!(*running.0.borrow(), [0, 1], "the job should run once on each side");
        world.network.heal();
        until_all_are_alive(&world, "").await;
        sleep(secs(2)).await;
        assert_eq!(*running.0.borrow(), [1]);
        assert_eq!(nodes[2].standing_by("cron"), [world.id(0)]);
        assert_eq!(nodes[2].while_claimed("once", async || 7).await, Ok(7));
        sleep(PROPAGATION_DELAY).await;
        assert_eq!(holder(&nodes, "once", "done"), None);
    });
}
