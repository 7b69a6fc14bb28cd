//! A link recovers from a pause that its resume has overtaken, and from connections that a middlebox has forgotten.

use std::time::Duration;

use actix::Message;
use actix_memberlist::network::memory::Link;
use actix_memberlist::{Config, Peer, PeerMessage, concurrent_handler_fn};
use bytes::Bytes;
use memberlist_tests::middlebox::Middlebox;
use memberlist_tests::{World, ms, paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

/// A request with padding, whose handler takes the given time.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "stuck_links.Work/1")]
struct Work(Duration, Bytes);

fn work(duration: Duration, len: usize) -> Work {
    Work(duration, vec![7; len].into())
}

/// Runs a test whose link is established. No failure detector runs, so only the link reacts to faults.
fn with_link(test: impl AsyncFnOnce(&World, Peer, Middlebox)) {
    paused(async {
        let mut world =
            World::new(1, Config { probe_interval: Duration::ZERO, ..Config::lan() }).unrecorded();
        let middlebox = Middlebox::default();
        let handler = concurrent_handler_fn(64, async |Work(duration, _)| sleep(duration).await);
        world.add(world.builder(0).network(middlebox.in_front_of(world.network.clone()))).await;
        world.add(world.builder(1).serve(handler)).await;
        world.join_to(0, 1).await;

        let peer = world.peer(0, 1);
        peer.ask(&work(ms(0), 0), secs(1)).await.unwrap();
        test(&world, peer, middlebox).await;
    });
}

fn reconnects(world: &World) -> u64 {
    world.nodes[0].metrics().links_down
}

#[test]
fn link_closes_only_after_a_minute_without_messages() {
    with_link(async |_, peer, _| {
        let connected_at = peer.status().active_since.unwrap();
        for _ in 0..3 {
            sleep(secs(55)).await;
            peer.ask(&work(ms(0), 0), secs(1)).await.unwrap();
            sleep(secs(55)).await;
            peer.send(&work(ms(0), 0)).unwrap().await.unwrap();
        }
        assert_eq!(peer.status().active_since, Some(connected_at));

        sleep(secs(80)).await;
        assert_eq!(peer.status().active_since, None);
    });
}

#[test]
fn large_request_is_not_delayed_after_the_bulk_connection_closed_as_idle() {
    with_link(async |_, peer, _| {
        for _ in 0..12 {
            peer.ask(&work(ms(0), 2 << 20), ms(500)).await.unwrap();
            sleep(secs(6)).await;
        }
    });
}

#[test]
fn requests_that_each_fill_the_queue_of_their_handler_keep_succeeding() {
    with_link(async |world, peer, _| {
        world.network.set_default(Link { latency: ms(1)..ms(10), ..Link::default() });
        let large = work(ms(0), 5_000_000);
        for round in 0..20 {
            assert_eq!(peer.ask(&large, secs(10)).await, Ok(()), "round {round}");
        }
    });
}

#[test]
fn small_and_large_requests_succeed_within_three_seconds_after_each_loss_of_the_connections() {
    for len in [0, 100_000] {
        with_link(async |_, peer, middlebox| {
            for round in 0..10 {
                middlebox.forget_connections();
                assert_eq!(peer.ask(&work(ms(0), len), secs(3)).await, Ok(()), "{len} bytes, round {round}");
                sleep(ms(130) * round).await;
            }
        });
    }
}

#[test]
fn response_to_an_acknowledged_request_survives_the_loss_of_its_connection() {
    with_link(async |_, peer, middlebox| {
        let response = peer.ask_wait(&work(secs(8), 0), secs(10)).await.unwrap();
        sleep(secs(7)).await;
        middlebox.forget_connections();
        assert_eq!(response.await, Ok(()));
    });
}

#[test]
fn large_one_way_message_arrives_within_three_seconds_after_the_loss_of_its_connection() {
    with_link(async |_, peer, middlebox| {
        // The idle main connection closes.
        sleep(secs(100)).await;
        for _ in 0..2 {
            let sent = peer.send(&work(ms(0), 100_000)).unwrap();
            assert_eq!(timeout(secs(3), sent).await, Ok(Ok(())));
            sleep(secs(1)).await;
            middlebox.forget_connections();
        }
    });
}

#[test]
fn slow_handler_does_not_cause_a_reconnect() {
    with_link(async |world, peer, _| {
        assert_eq!(peer.ask(&work(secs(100), 0), secs(101)).await, Ok(()));
        assert_eq!(reconnects(world), 0);
    });
}

#[test]
fn link_adapts_to_a_path_that_has_become_slow() {
    for (latency, expected) in [(ms(700), 0), (ms(1500), 1)] {
        with_link(async |world, peer, _| {
            sleep(secs(1)).await;
            world.network.set_default(Link { latency: latency..latency, ..Link::default() });
            for _ in 0..5 {
                assert_eq!(peer.ask(&work(ms(0), 0), secs(20)).await, Ok(()));
                sleep(secs(1)).await;
            }
            assert_eq!(reconnects(world), expected, "{latency:?}");
        });
    }
}
