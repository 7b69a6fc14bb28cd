//! A replica that starts while none of its other seeds is running.

use actix_memberlist::testing::memory::Firewall;
use actix_memberlist::{Cluster, ClusterBuilder, Config, MapOptions, SharedCell};
use memberlist_tests::log::Log;
use memberlist_tests::{World, addr, paused, secs, seed};
use tokio::time::{Instant, sleep, sleep_until};

use super::resolver::Names;

/// Starts a replica that is ready once its copy of a shared value is usable.
async fn replica(builder: ClusterBuilder) -> (Cluster, SharedCell<u32>) {
    let node = builder.start().await.unwrap();
    let cell = node.shared_cell_with("cell", MapOptions::new()).await.unwrap();
    node.add_readiness_check(&cell);
    (node, cell)
}

#[test]
fn replica_continues_alone_after_15_s_of_closed_ports_and_unknown_names() {
    let lists =
        [[0, 1, 2].map(seed), [seed(0), "gone".into(), seed(2)], ["all", "all", "gone"].map(String::from)];
    for (number, seeds) in (0..).zip(lists) {
        Log::of(async |log| {
            let (world, began) = (World::new(number, Config::lan()), Instant::now());
            let names = Names::default();
            names.set("all", [0, 1, 2].map(addr));
            let (node, cell) = replica(world.builder(0).resolver(names).seeds(seeds)).await;
            sleep_until(began + secs(14)).await;
            assert!(!node.readiness().is_ready());
            sleep_until(began + secs(17)).await;
            assert!(node.readiness().is_ready(), "{}", node.readiness());
            cell.set(7).unwrap();
            let count = |words| log.with(words).len();
            assert_eq!(["not ready yet because", "as the only replica", "is ready"].map(count), [1; 3]);

            let (peer, copy) = replica(world.builder(1).seeds([seed(0)])).await;
            assert_eq!((peer.readiness().is_ready(), copy.get()), (true, Some(7)));
            assert_eq!(count("has joined its cluster"), 2);
        });
    }
}

#[test]
fn replica_that_may_be_cut_off_stays_unready_until_it_is_bootstrapped() {
    let cases: [fn(&World) -> ClusterBuilder; 6] = [
        |world| {
            world.network.cut(addr(0), addr(2));
            world.builder(0).seeds([0, 1, 2].map(seed))
        },
        |world| {
            world.network.set_firewall(addr(2), Some(Firewall::Icmp));
            world.builder(0).seeds([0, 1, 2].map(seed))
        },
        |world| {
            let names = Names::default();
            names.set("all", [0, 1, 2].map(addr));
            world.network.set_firewall(addr(2), Some(Firewall::Icmp));
            world.builder(0).resolver(names).seeds(["all"])
        },
        |world| {
            world.builder(0).config(Config { count_refusals: false, ..Config::lan() }).seeds([0, 1].map(seed))
        },
        |world| world.builder(0).resolver(Names::default()).seeds(["misspelt"]),
        // Replicas that are not seeds may be running.
        |world| world.builder(0).seeds([seed(1)]),
    ];
    for (number, builder) in cases.into_iter().enumerate() {
        Log::of(async |log| {
            let world = World::new(1, Config::lan());
            let (node, _cell) = replica(builder(&world)).await;
            sleep(secs(120)).await;
            assert!(!node.readiness().is_ready(), "case {number}");
            assert_eq!(log.with("MEMBERLIST_BOOTSTRAP").len(), 1, "case {number}");
            node.bootstrap();
            sleep(secs(2)).await;
            assert!(node.readiness().is_ready(), "case {number}: {}", node.readiness());
        });
    }
}

#[test]
fn seed_that_stops_responding_restarts_the_wait() {
    paused(async {
        let (world, began) = (World::new(1, Config::lan()), Instant::now());
        let (node, _cell) = replica(world.builder(0).seeds([0, 1].map(seed))).await;
        world.network.set_firewall(addr(1), Some(Firewall::Icmp));
        sleep_until(began + secs(30)).await;
        world.network.set_firewall(addr(1), None);
        sleep(secs(14)).await;
        assert!(!node.readiness().is_ready());
        sleep(secs(16)).await;
        assert!(node.readiness().is_ready());
    });
}
