//! A replica opens a map while a join is not known everywhere. Flushes must reach the new copy nevertheless.

use actix_memberlist::network::memory::Link;
use actix_memberlist::{Cluster, Config, MapOptions, SharedMap, Until};
use memberlist_tests::loopback::started;
use memberlist_tests::{World, addr, paused, secs, seed, silent};
use tokio::time::sleep;

async fn open(node: &Cluster) -> SharedMap<u32, u32> {
    node.shared_map_with("sessions", MapOptions::new()).await.unwrap()
}

/// Starts nodes 0 and 1, and then node 2, whose join node 1 does not learn.
async fn nodes_with_a_missed_join() -> World {
    let mut world =
        World::cluster(1, Config { gossip_interval: Config::lan().gossip_interval, ..silent() }, 2).await;
    open_and_close_another_map(&world.nodes[1]).await;
    let without_datagrams = Link { loss: 1.0, ..Link::default() };
    world.network.set_link(addr(0), addr(1), without_datagrams.clone());
    world.network.set_link(addr(2), addr(1), Link { refuse: true, ..without_datagrams.clone() });
    world.nodes.push(started(world.builder(2).seeds(seed(0))).await);
    assert!(world.nodes[2].ready(Until::Members(3), secs(1)).await.unwrap().is_met());
    open_and_close_another_map(&world.nodes[2]).await;
    world.network.set_link(addr(2), addr(1), without_datagrams);
    world
}

/// A node does a push/pull when it opens its first map, which would repair the missed join by chance.
async fn open_and_close_another_map(node: &Cluster) {
    node.shared_counter_with("other", MapOptions::new()).await.unwrap().close(secs(1)).await;
    sleep(secs(90)).await;
}

/// Opens the map on node 0, on `writer` and on `reader`, in that order, and checks a lookup after a flush.
fn assert_flush_reaches(writer: usize, reader: usize) {
    paused(async {
        let world = nodes_with_a_missed_join().await;
        let _first = open(&world.nodes[0]).await;
        let on_writer = open(&world.nodes[writer]).await;
        assert_eq!(world.state(1, 2), None);
        let on_reader = open(&world.nodes[reader]).await;
        on_writer.insert(1, 1).unwrap();
        assert!(on_writer.flush(secs(1)).await.is_complete());
        assert_eq!(on_reader.get(&1), Some(1));
    });
}

#[test]
fn flush_reaches_a_new_holder_whose_join_the_writer_has_missed() {
    assert_flush_reaches(1, 2);
}

#[test]
fn flush_reaches_a_new_holder_that_has_missed_the_join_of_the_writer() {
    assert_flush_reaches(2, 1);
}
