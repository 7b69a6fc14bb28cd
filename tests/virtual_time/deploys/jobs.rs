//! `while_claimed` through panics, failed joins and planned leaves.

use std::rc::Rc;

use actix_memberlist::testing::{Deploy, TestCluster};
use actix_memberlist::{Cluster, Config};
use actix_memberlist_services::Services;
use memberlist_tests::campaign::spawn;
use memberlist_tests::log::Log;
use memberlist_tests::{World, cluster_test, paused, secs, seed};
use tokio::time::sleep;

use super::shop::{Release, Shop};
use super::worker::with_log;
use crate::singletons::{Form, Singletons};

#[test]
fn job_runs_again_after_its_panics_with_a_backoff() {
    for is_fenced in [false, true] {
        with_log(async |cluster, log| {
            let shop = Shop::new(is_fenced);
            shop.job_panics.set(u32::MAX);
            cluster.start(2, shop.app(Release::Plain)).await;
            sleep(secs(60)).await;
            let panics = u32::MAX - shop.job_panics.replace(0);
            assert!((8..=12).contains(&panics), "{panics}");
            sleep(secs(65)).await;
            assert_eq!(shop.ledger.borrow().running_jobs, 1);
            let lines = log.with("job panicked");
            assert!(
                lines.len() == panics as usize && lines[0].fields.contains("the database is down"),
                "{lines:?}"
            );
            let counted = |number| cluster.node(number).metrics().jobs["sweep"].events["panicked"];
            assert_eq!(counted(0) + counted(1), u64::from(panics));
        });
    }
}

#[test]
fn job_stops_before_its_successor_starts_in_a_planned_leave() {
    for is_fenced in [false, true] {
        TestCluster::run(2, async |cluster| {
            let shop = Shop::new(is_fenced);
            cluster.start(1, shop.app(Release::Plain)).await;
            cluster.start(1, shop.app(Release::Plain)).await;
            sleep(secs(3)).await;
            // The process keeps running after the leave, like a server that is still closing its connections.
            cluster.node(0).leave(secs(5)).await.unwrap();
            sleep(secs(20)).await;
            let job = |number| cluster.node(number).metrics().jobs["sweep"].clone();
            assert_eq!((job(0).running, job(0).events["interrupted"], job(1).running), (0, 1, 1));
            cluster.kill(0).await;
            cluster.deploy(&Deploy::default(), shop.app(Release::Plain)).await;
            sleep(secs(3)).await;
            let ledger = shop.ledger.borrow();
            assert_eq!((&ledger.violations, ledger.running_jobs, ledger.job_starts), (&vec![], 1, 3));
        });
    }
}

/// Starts a node at address 1 that has the name of node 0, and node 0 as its seed.
async fn twin(world: &World) -> Cluster {
    world.renamed(1, "n000").seeds(seed(0)).start().await.unwrap()
}

fn lines_about_the_job(log: &Log, words: &str) -> usize {
    log.with(words).iter().filter(|line| line.fields.contains("sweep")).count()
}

#[test]
fn job_waits_while_its_node_is_refused() {
    for is_fenced in [false, true] {
        Log::of(async |log| {
            let (world, shop) = (World::cluster(1, Config::lan(), 1).await, Shop::new(is_fenced));
            let _holder = shop.app(Release::Plain)(world.nodes[0].clone()).await;
            let _twin = shop.app(Release::Plain)(twin(&world).await).await;
            sleep(secs(60)).await;
            assert_eq!(shop.ledger.borrow().job_starts, 1);
            assert_eq!(lines_about_the_job(&log, "no work because a seed refuses this node"), 1);
        });
    }
}

#[test]
fn task_and_actor_of_a_node_without_seeds_stop_when_a_join_is_refused() {
    paused(async {
        let world = World::cluster(1, Config::lan(), 1).await;
        let twin = world.renamed(1, "n000").start().await.unwrap();
        let services = Services::start(&twin).await.unwrap();

        let singletons = Rc::<Singletons>::default();
        let candidates = singletons.clone();
        spawn(async move { candidates.compete(&services, |_| {}).await });
        let held = || Form::ALL.map(|form| singletons.holds(form));
        sleep(secs(10)).await;
        assert_eq!(held(), [true; 2]);

        twin.join(&[&seed(0)]).await.unwrap_err();
        sleep(secs(20)).await;
        assert_eq!(held(), [false; 2]);
    });
}

#[cluster_test]
async fn job_can_run_in_a_task_that_must_be_send(cluster: TestCluster) {
    cluster.start(1, async |node| Services::start(&node).await.unwrap()).await;
    let services = cluster.app::<Services>(0);
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(async move { services.while_claimed("once", async || 7).await });
    assert_eq!(tasks.join_all().await, [Ok(7)]);
}
