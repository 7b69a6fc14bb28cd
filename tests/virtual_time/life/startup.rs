//! A replica neither runs its startup nor takes work without its cluster.

use std::cell::Cell;
use std::future::pending;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::supervisor::{Child, RestartPolicy, Supervisor};
use actix_memberlist::testing::{Deploy, StartupFault, TestCluster};
use actix_memberlist::{Cluster, ClusterBuilder, Config, GracefulShutdown, Phase, ShutdownError};
use actix_memberlist_services::Services;
use futures_util::FutureExt;
use futures_util::future::join_all;
use memberlist_tests::campaign::spawn;
use memberlist_tests::log::Log;
use memberlist_tests::{World, addr, cluster_test, ms, paused, secs, seed};
use tokio::time::{Instant, sleep, timeout};

use super::run;
use crate::joining::resolver::Names;

/// Runs a replica whose startup does nothing. Returns the node, and the time after which its startup began.
async fn start(builder: ClusterBuilder) -> (Cluster, Duration) {
    let began = Instant::now();
    let node = builder.start().await.unwrap();
    let shutdown = GracefulShutdown::manual(&node);
    let delay = shutdown.startup(async { Ok::<_, ShutdownError>(began.elapsed()) }).await.unwrap();
    spawn(run(shutdown));
    (node, delay)
}

fn three_seeds() -> String {
    [0, 1, 2].map(seed).join(",")
}

#[cluster_test(seeds = 3)]
async fn startup_sees_every_running_member_even_after_a_failed_lookup_or_dial(cluster: TestCluster) {
    cluster.start(3, async |_| ()).await;
    for startup_fault in [None, Some(StartupFault::Lookup), Some(StartupFault::Dial)] {
        let mut deploy = Deploy::default();
        deploy.startup_fault = startup_fault;
        deploy.ready_delay = secs(1);
        let app = async |node: Cluster| {
            let began = Instant::now();
            let startup = async { Ok::<_, ShutdownError>((node.peers().len(), began.elapsed())) };
            GracefulShutdown::on_signal(&node).unwrap().startup(startup).await.unwrap()
        };
        cluster.deploy(&deploy, app).await;

        for replica in cluster.replicas() {
            let (peers, delay): (usize, Duration) = replica.app();
            assert!(peers >= 3, "{startup_fault:?}: {peers}");
            assert!(startup_fault.is_some() || delay < ms(50), "{delay:?}");
        }
    }
}

#[test]
fn startup_begins_at_once_without_seeds_and_beside_closed_ports() {
    for seeds in [String::new(), seed(0), three_seeds()] {
        paused(async {
            let world = World::new(1, Config::lan());
            let (node, delay) = start(world.builder(0).seeds(seeds.clone())).await;
            assert!(delay < ms(20), "{seeds}: {delay:?}");

            sleep(secs(20)).await;
            assert!(node.readiness().is_ready(), "{seeds}");
        });
    }
}

#[test]
fn first_start_succeeds_with_addresses_with_dns_and_with_dns_that_lists_only_live_tasks() {
    for (seeds, lists_only_live_tasks) in
        [(three_seeds(), false), ("all".into(), false), ("all".into(), true)]
    {
        for count in [1, 3] {
            paused(async {
                let world = World::new(1, Config::lan());
                let names = Names::default();
                if !lists_only_live_tasks {
                    names.set("all", (0..count).map(addr));
                }

                let builders =
                    (0..count).map(|i| world.builder(i).resolver(names.clone()).seeds(seeds.clone()));
                let replicas = timeout(secs(20), join_all(builders.map(start))).await.unwrap();
                // A task passes `/livez` only after its startup.
                names.set("all", (0..count).map(addr));

                sleep(secs(40)).await;
                for (node, delay) in replicas {
                    assert_eq!((node.readiness().is_ready(), node.view().alive_count()), (true, count));
                    assert!(!lists_only_live_tasks || (secs(15)..ms(15_100)).contains(&delay), "{delay:?}");
                }
            });
        }
    }
}

#[test]
fn startup_waits_beside_a_silent_seed_and_says_so_until_a_signal_cancels_it() {
    Log::of(async |log| {
        let world = World::new(1, Config::lan());
        world.network.unplug(addr(1));
        let node = world.builder(0).seeds(three_seeds()).start().await.unwrap();
        let shutdown = GracefulShutdown::manual(&node);

        let signal = sleep(secs(600)).map(|()| shutdown.begin());
        let (result, ()) =
            tokio::join!(shutdown.startup::<(), ShutdownError>(async { panic!("too early") }), signal);
        assert!(matches!(result, Err(ShutdownError::StartupCancelled)), "{result:?}");
        assert_eq!(log.with("the startup waits until the node has found its cluster").len(), 1);
    });
}

/// Competes for a singleton, and returns whether it has ever run on this node.
async fn compete(node: &Cluster) -> Rc<Cell<u32>> {
    let services = Services::start(node).await.unwrap();
    let turns = Rc::new(Cell::new(0));
    let counted_turns = turns.clone();
    spawn(async move {
        let work = async || {
            counted_turns.update(|turns| turns + 1);
            pending::<()>().await;
        };
        services.while_claimed("outbox", work).await
    });
    turns
}

#[test]
fn worker_that_is_never_probed_takes_no_work_until_it_has_found_its_cluster() {
    paused(async {
        let world = World::new(1, Config::lan());
        world.network.unplug(addr(1));
        let node = world.builder(0).seeds(three_seeds()).start().await.unwrap();
        let turns = compete(&node).await;
        sleep(secs(600)).await;
        assert_eq!(turns.get(), 0);

        node.bootstrap();
        sleep(secs(10)).await;
        assert_eq!(turns.get(), 1);
    });
}

#[test]
fn node_without_seeds_works_after_a_failed_join_only_if_it_was_serving_before() {
    for (uptime, expected_turns) in [(Duration::ZERO, 0), (secs(2), 1)] {
        paused(async {
            let world = World::new(1, Config::lan());
            world.network.unplug(addr(1));
            let node = world.builder(0).start().await.unwrap();
            sleep(uptime).await;
            for _attempt in 0..2 {
                node.join(&[&seed(1)]).await.unwrap_err();
            }

            let turns = compete(&node).await;
            sleep(secs(60)).await;
            assert_eq!(turns.get(), expected_turns);
        });
    }
}

struct Fragile {
    is_broken: Arc<AtomicBool>,
}

impl Actor for Fragile {
    type Context = Context<Self>;

    fn started(&mut self, _: &mut Context<Self>) {
        assert!(!self.is_broken.load(Relaxed), "planned panic");
    }
}

impl Supervised for Fragile {}

impl Child for Fragile {}

#[derive(Message)]
#[rtype(result = "()")]
struct BadRequest;

impl Handler<BadRequest> for Fragile {
    type Result = ();

    fn handle(&mut self, _: BadRequest, _: &mut Context<Self>) {
        panic!("planned panic");
    }
}

#[test]
fn actor_that_panics_in_started_keeps_a_replica_from_becoming_ready_but_no_later_panic_does() {
    for starts_broken in [true, false] {
        paused(async {
            let world = World::new(1, Config::lan());
            let node = world.builder(0).start().await.unwrap();
            let shutdown = GracefulShutdown::manual(&node);
            let supervisor = Supervisor::start(RestartPolicy::default(), |_| {});
            let is_broken = Arc::new(AtomicBool::new(starts_broken));
            let flag = is_broken.clone();
            let startup = async {
                let actor = supervisor.supervise("store", 16, move || Fragile { is_broken: flag.clone() });
                for _ in 0..1000 {
                    actor.do_send(BadRequest);
                }
                Ok::<_, ShutdownError>(())
            };
            shutdown.startup(startup).await.unwrap();
            spawn(run(shutdown));

            sleep(ms(200)).await;
            if starts_broken {
                sleep(secs(60)).await;
                assert_eq!(node.readiness().to_string(), "waiting for a supervised actor to start (store)");
                assert_eq!(node.view().local().phase(), Phase::Starting);
                is_broken.store(false, Relaxed);
                sleep(secs(2)).await;
            }
            assert!(node.readiness().is_ready());

            is_broken.store(true, Relaxed);
            sleep(secs(10)).await;
            assert_eq!((node.readiness().is_ready(), node.view().local().phase()), (true, Phase::Serving));
        });
    }
}
