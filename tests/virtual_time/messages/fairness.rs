//! Fairness: when nodes compete for streams, memory or handler time, none is starved.

use std::collections::VecDeque;

use actix::{Actor, Arbiter, Context, Handler, ResponseFuture};
use actix_memberlist::network::Network;
use actix_memberlist::{Broadcast, Cause, Config, Export, Merge, NodeId, NotSent, SharedState};
use bytes::Bytes;
use memberlist_protocol::wire::message::PayloadAddress;
use memberlist_protocol::wire::native as codec;
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, addr, ms, paused, secs};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use super::listener::{TIMEOUT, broadcast, listen};

/// Returns a configuration with few streams: one for outgoing messages, and two for incoming connections.
fn few() -> Config {
    Config { max_streams: 4, ..Config::lan() }
}

#[test]
fn concurrent_large_broadcasts_do_not_block_each_other() {
    with_cluster(1, few(), 6, async |world| {
        sleep(TIMEOUT).await;
        let recorders: Vec<_> = world.nodes.iter().map(listen).collect();
        sleep(ms(10)).await;
        let start = Instant::now();
        let spreads: Vec<_> = world.nodes.iter().map(|node| broadcast(node, vec![1; 10_000])).collect();
        for spread in spreads {
            assert_eq!(timeout(TIMEOUT, spread).await.expect("no timeout"), Ok(()));
        }
        assert!(start.elapsed() < secs(5), "{:?}", start.elapsed());
        for (node, heard) in world.nodes.iter().zip(&recorders) {
            assert_eq!((heard.borrow().len(), node.metrics().dropped["undelivered"]), (5, 0));
        }
    });
}

#[test]
fn busy_peers_do_not_starve_other_peers_or_joins() {
    with_cluster(2, few(), 5, async |mut world| {
        world.start(1).await;
        world.nodes.iter().for_each(|node| drop(listen(node)));
        sleep(TIMEOUT).await;
        for i in 1..4 {
            let busy = world.peer(0, i);
            Arbiter::current().spawn(async move {
                let mut waiting = VecDeque::new();
                loop {
                    while waiting.len() < 4 {
                        match busy.send_bytes(Bytes::from_static(b"x")) {
                            Ok(sent) => waiting.push_back(sent),
                            Err(_) => return,
                        }
                    }
                    if let Some(sent) = waiting.pop_front() {
                        let _ = sent.await;
                    }
                }
            });
        }
        sleep(ms(100)).await;
        let another =
            world.peer(0, 4).send_bytes(Bytes::from_static(b"another")).expect("the message is accepted");
        assert_eq!(timeout(TIMEOUT, another).await.expect("the peer is not starved"), Ok(()));
        world.join([5]).await;
        let back = world.peer(4, 0).send_bytes(Bytes::from_static(b"back")).expect("the message is accepted");
        assert_eq!(timeout(TIMEOUT, back).await.expect("no timeout"), Ok(()));
        for node in &world.nodes {
            node.shutdown().await;
        }
    });
}

#[test]
fn slow_streams_are_closed_for_peers_that_wait() {
    with_cluster(3, few(), 2, async |mut world| {
        world.start(1).await;
        let stranger =
            world.network.bind("10.9.9.9:1".parse().expect("an address")).await.expect("a free address");
        for _ in 0..3 {
            let mut stream = stranger.dial(addr(0)).await.expect("the node is listening");
            let address = PayloadAddress::Direct { from: NodeId::new("x", 1), to: world.id(0) };
            let address = codec::encode_address(&address);
            let open = Envelope::new("").expect("no label").open_stream(StreamKind::Link);
            let frame =
                [&u32::try_from(address.len()).expect("the length fits in u32").to_le_bytes()[..], &address]
                    .concat();
            Arbiter::current().spawn(async move {
                let _ = stream.write_all(&open).await;
                // Send one message just before each timeout.
                while stream.write_all(&frame).await.is_ok() && stream.read_exact(&mut [0; 5]).await.is_ok() {
                    sleep(secs(9)).await;
                }
            });
        }
        sleep(ms(100)).await;
        world.join([2]).await;
        world.all_see(3, TIMEOUT).await;
    });
}

#[test]
fn stuck_peer_does_not_keep_newer_values_from_the_others() {
    with_cluster(4, Config::lan(), 3, async |world| {
        let heard = listen(&world.nodes[1]);
        listen(&world.nodes[2]);
        sleep(ms(50)).await;
        world.network.pause(addr(2));
        let mut spreads = Vec::new();
        for n in 0..50 {
            let value = Broadcast { name: Some("table".into()), ..Broadcast::new(vec![n; 1 << 20]) };
            spreads.push(world.nodes[0].broadcast_bytes(value).expect("the message is accepted"));
            sleep(ms(100)).await;
        }
        let last = spreads.pop().expect("there are 50 broadcasts");
        for spread in spreads {
            let outcome = timeout(TIMEOUT * 6, spread).await.expect("no timeout");
            assert!(matches!(outcome, Ok(()) | Err(NotSent::Never(Cause::Invalidated))), "{outcome:?}");
        }
        assert_eq!(timeout(TIMEOUT * 6, last).await.expect("no timeout"), Ok(()));
        assert_eq!(heard.borrow().last().map(|m| m.bytes[0]), Some(49));
    });
}

#[test]
fn large_broadcast_without_any_handler_reports_so() {
    with_cluster(5, Config::lan(), 3, async |world| {
        let spread = broadcast(&world.nodes[0], vec![1; 10_000]);
        assert_eq!(
            timeout(TIMEOUT, spread).await.expect("no timeout"),
            Err(NotSent::Never(Cause::NoHandler))
        );
    });
}

/// An actor that never answers a request for its state.
struct Mute;

impl Actor for Mute {
    type Context = Context<Self>;
}

impl SharedState for Mute {
    const KEY: &'static str = "mute/1";
}

impl Handler<Export> for Mute {
    type Result = ResponseFuture<Bytes>;
    fn handle(&mut self, _: Export, _: &mut Context<Self>) -> Self::Result {
        Box::pin(std::future::pending())
    }
}

impl Handler<Merge> for Mute {
    type Result = ();
    fn handle(&mut self, _: Merge, _: &mut Context<Self>) {}
}

#[test]
fn push_pull_has_time_left_when_shared_state_actors_never_answer() {
    let slow = Config { question_timeout: secs(10), ..Config::lan() };
    for config in [Config::local(), slow] {
        paused(async {
            let mut world = World::new(6, config);
            world.start(3).await;
            for node in &world.nodes {
                node.share(Mute.start()).expect("the node is running").detach();
            }
            world.join([1, 2]).await;
            world.all_see(3, TIMEOUT).await;
            sleep(secs(120)).await;
            for node in &world.nodes {
                assert_eq!(node.metrics().dropped["stream_timeout"], 0, "push/pull must not time out");
            }
        });
    }
}
