//! The choice among the workers that share a name.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist::internal::{Eligibility, eligibility};
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{GracefulShutdown, PeerMessage, ReadinessCheck, channel, handler_fn};
use actix_memberlist_services::{Choice, NotFound, ServiceEvent, Services};
use memberlist_tests::{ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

#[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "usize")]
struct WhichWorker;

#[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "choices.Unhandled/1")]
struct Unhandled;

fn with_replicas(test: impl AsyncFnOnce(&TestCluster)) {
    TestCluster::run(1, async |cluster| {
        cluster.start(4, async |node| Services::start(&node).await.unwrap()).await;
        test(&cluster).await;
    });
}

fn register(services: &Services, number: usize) {
    services.register("worker", handler_fn(async move |_: WhichWorker| number)).unwrap().detach();
}

async fn chosen(services: &Services, choice: Choice) -> Vec<usize> {
    let mut workers = BTreeSet::new();
    for _ in 0..6 {
        workers.insert(services.find_by("worker", choice).unwrap().ask(&WhichWorker, secs(1)).await.unwrap());
    }
    workers.into_iter().collect()
}

#[test]
fn find_prefers_eligible_then_ineligible_then_stopping_replicas() {
    with_replicas(async |cluster| {
        let caller: Services = cluster.app(3);
        let is_ready = Arc::new(AtomicBool::new(false));
        let passes = is_ready.clone();
        cluster.node(2).add_readiness_check(ReadinessCheck::new("database", move || passes.load(Relaxed)));
        cluster.drain(1).await;
        (0..3).for_each(|number| register(&cluster.app(number), number));

        // No peer sees a worker before it knows that the worker's replica is ineligible.
        while caller.all::<WhichWorker>("worker").len() < 3 {
            sleep(ms(1)).await;
        }
        for choice in [Choice::Any, Choice::LeastLoaded, Choice::Nearest] {
            assert_eq!(chosen(&caller, choice).await, [0]);
        }
        assert_eq!(chosen(&cluster.app(1), Choice::Any).await, [0]);
        assert_eq!(chosen(&cluster.app(1), Choice::Nearest).await, [1]);

        let assert_chosen = async |expected: &[usize]| {
            sleep(secs(1)).await;
            assert_eq!(chosen(&caller, Choice::Any).await, expected);
        };
        let shutdown = GracefulShutdown::manual(&cluster.node(0));
        shutdown.begin();
        assert_chosen(&[1, 2]).await;
        is_ready.store(true, Relaxed);
        assert_chosen(&[2]).await;
        cluster.undrain(1).await;
        assert_chosen(&[1, 2]).await;
    });
}

#[test]
fn registration_does_not_end_the_startup() {
    TestCluster::run(1, async |cluster| {
        let app = async |node| {
            register(&Services::start(&node).await.unwrap(), 0);
            sleep(secs(1)).await;
            let _shutdown = GracefulShutdown::manual(&node);
            eligibility(&node)
        };
        cluster.start(1, app).await;
        assert_eq!(cluster.app::<Eligibility>(0), Eligibility::Starting);
    });
}

#[test]
fn watcher_calls_the_actor_of_an_entry() {
    with_replicas(async |cluster| {
        let services: Services = cluster.app(3);
        let (watcher, mut events) = channel();
        let _watch = services.watch("worker", watcher).unwrap();
        assert_eq!(events.recv().await.unwrap().0, ServiceEvent::Snapshot(Vec::new()));

        for number in 0..4 {
            register(&cluster.app(number), number);
            let ServiceEvent::Up(entry) = events.recv().await.unwrap().0 else { panic!("expected `Up`") };
            assert_eq!(services.service(&entry).unwrap().ask(&WhichWorker, secs(1)).await, Ok(number));
            assert!(matches!(services.service::<Unhandled>(&entry), Err(NotFound::Kind { .. })));
        }
    });
}

#[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Resize;

/// Returns the replica that a lookup chooses.
fn replica_for<M: PeerMessage>(services: &Services, name: &str, choice: Choice) -> String {
    services.find_by::<M>(name, choice).unwrap().entry().node().name().to_owned()
}

fn register_on_all<M: PeerMessage<Result = ()>>(cluster: &TestCluster, name: &str) {
    for replica in cluster.replicas() {
        replica.app::<Services>().register(name, handler_fn(async |_: M| {})).unwrap().detach();
    }
}

#[test]
fn each_name_and_kind_has_its_own_turn() {
    with_replicas(async |cluster| {
        register_on_all::<Resize>(cluster, "images");
        register_on_all::<Resize>(cluster, "videos");
        register_on_all::<Unhandled>(cluster, "images");
        register_on_all::<Unhandled>(cluster, "videos");
        sleep(secs(1)).await;

        let services: Services = cluster.app(0);
        for choice in [Choice::Any, Choice::LeastLoaded] {
            let mut pools: [BTreeSet<String>; 4] = Default::default();
            for _ in 0..4 {
                pools[0].insert(replica_for::<Resize>(&services, "images", choice));
                pools[1].insert(replica_for::<Resize>(&services, "videos", choice));
                pools[2].insert(replica_for::<Unhandled>(&services, "images", choice));
                pools[3].insert(replica_for::<Unhandled>(&services, "videos", choice));
            }
            assert_eq!(pools.map(|pool| pool.len()), [4; 4], "{choice:?}");
        }
    });
}

#[test]
fn first_lookups_of_many_names_choose_different_replicas() {
    with_replicas(async |cluster| {
        let names: Vec<_> = (0..40).map(|number| format!("tenant/{number}")).collect();
        for name in &names {
            register_on_all::<Resize>(cluster, name);
        }
        sleep(secs(1)).await;

        let services: Services = cluster.app(0);
        let chosen: BTreeSet<_> =
            names.iter().map(|name| replica_for::<Resize>(&services, name, Choice::Any)).collect();
        assert_eq!(chosen.len(), 4);
    });
}
