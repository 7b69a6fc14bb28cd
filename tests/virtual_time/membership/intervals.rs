//! The protocol's periodic tasks (probes, gossip, push/pull): their cost, and disabling them with a zero
//! interval.

use std::time::Duration;

use actix_memberlist::{Cluster, Config, MemberState};
use bytes::Bytes;
use memberlist_tests::{World, ms, paused, secs, seed, silent};
use tokio::time::{Instant, sleep};

/// Runs a cluster of four for a minute. Only node 0 uses `config`.
async fn with_one_that_differs(config: Config) -> World {
    let mut world =
        World::new(20, Config { disable_tcp_pings: true, push_pull_interval: secs(5), ..Config::lan() });
    world.nodes.push(world.builder(0).config(config).start().await.expect("a node starts"));
    world.start(3).await;
    world.nodes[0].join(&[&seed(1)]).await.expect("a node joins");
    for node in &world.nodes[2..] {
        node.join(&[&seed(1)]).await.expect("a node joins");
    }
    for i in 0..30 {
        world.nodes[0].set_meta(format!("{i}").into()).await.expect("the node is running");
        sleep(secs(2)).await;
    }
    for i in 0..4 {
        assert!(world.all_hold(0..4, i, MemberState::Alive), "{}", world.disagreements(4));
        let told =
            world.wait_until(secs(30), |w| w.nodes[i].view().get("n000").is_some_and(|m| m.meta == "29"));
        assert!(told.await.is_some(), "n{i:03} missed an update");
        assert_eq!(world.nodes[i].metrics().refutations, 0);
    }
    world
}

/// Returns the number of gossip packets, which are all packets not sent for a single message.
fn gossip_packets(node: &Cluster) -> u64 {
    let metrics = node.metrics();
    metrics.packets_sent - metrics.messages_sent.values().sum::<u64>()
}

#[test]
fn an_interval_of_zero_switches_probing_off() {
    paused(async {
        let world = with_one_that_differs(Config { probe_interval: Duration::ZERO, ..Config::lan() }).await;
        let [off, on] = [0, 1].map(|i| world.nodes[i].metrics().messages_sent);
        assert_eq!(off["ping"], 0);
        assert!(off["ack"] > 30, "the node still answers pings");
        assert!(on["ping"] > 30);
    });
}

#[test]
fn an_interval_of_zero_switches_gossip_off() {
    let interval = Config { gossip_interval: Duration::ZERO, ..Config::lan() };
    let nodes = Config { gossip_nodes: 0, ..Config::lan() };
    for config in [interval, nodes] {
        paused(async {
            let world = with_one_that_differs(config).await;
            assert_eq!(gossip_packets(&world.nodes[0]), 0);
            assert!(world.nodes[0].metrics().messages_sent["ping"] > 30, "the node still probes");
            assert!(gossip_packets(&world.nodes[1]) > 30);
        });
    }
}

#[test]
fn an_interval_of_zero_switches_push_pull_off() {
    paused(async {
        let world =
            with_one_that_differs(Config { push_pull_interval: Duration::ZERO, ..Config::lan() }).await;
        let [off, on] = [0, 1].map(|i| world.nodes[i].metrics());
        assert_eq!(off.push_pull_time.count(), 1, "the node starts a push/pull only to join");
        assert!(off.streams_accepted > 3, "the node still accepts push/pulls");
        assert!(on.streams_dialled > 10);
    });
}

#[test]
fn nodes_with_all_intervals_zero_send_nothing() {
    paused(async {
        let mut world = World::new(20, silent());
        world.start(2).await;
        world.nodes[1].join(&[&seed(0)]).await.expect("a node joins");
        sleep(secs(1)).await;
        let before = world.network.stats();
        sleep(secs(3600)).await;
        assert_eq!(world.network.stats(), before);
        assert!((0..2).all(|of| world.all_hold(0..2, of, MemberState::Alive)));
    });
}

#[test]
fn updates_sent_on_pings_alone_no_longer_count_as_queued() {
    paused(async {
        let config = Config { gossip_interval: Duration::ZERO, ..Config::lan() };
        let world = World::cluster(6, config, 4).await;
        world.nodes[0].set_meta(Bytes::from_static(b"new")).await.unwrap();
        let quiet = |world: &World| world.nodes.iter().all(|node| node.metrics().broadcasts_queued == 0);
        assert!(world.wait_until(secs(60), quiet).await.is_some());
    });
}

#[test]
fn an_update_is_gossiped_before_the_next_round_and_no_more_often() {
    let run = |gossip_at_once| {
        paused(async move {
            let config = Config { gossip_at_once, probe_interval: Duration::ZERO, ..Config::lan() };
            let world = World::cluster(5, config, 4).await;
            let quiet = |world: &World| world.nodes.iter().all(|node| node.metrics().broadcasts_queued == 0);
            let secs = Duration::from_secs;
            assert!(world.wait_until(secs(60), quiet).await.is_some());
            let sent = |world: &World| world.nodes.iter().map(|n| n.metrics().packets_sent).sum::<u64>();
            let (before, start) = (sent(&world), Instant::now());
            world.nodes[0].set_meta(Bytes::from_static(b"new")).await.unwrap();
            let know = |world: &World| {
                world.nodes.iter().all(|node| node.view().get("n000").is_some_and(|m| &m.meta[..] == b"new"))
            };
            assert!(world.wait_until(secs(60), know).await.is_some());
            let known = start.elapsed();
            assert!(world.wait_until(secs(60), quiet).await.is_some());
            (known, sent(&world) - before)
        })
    };
    let ((late, usual), (soon, packets)) = (run(false), run(true));
    assert!(soon <= ms(60), "{soon:?}, versus {late:?} without gossip_at_once");
    assert!(packets <= usual + 4, "{packets} packets, versus {usual} without gossip_at_once");
}
