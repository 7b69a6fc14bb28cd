//! Restricted networks: blocked UDP, the minimum IPv6 MTU, and hosts whose source address differs from their
//! advertised address.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use actix::Message;
use actix_memberlist::delegate_hooks::UserBytes;
use actix_memberlist::network::memory::Link;
use actix_memberlist::peer_messages::FromPeer;
use actix_memberlist::{Cluster, Config, Key, MemberState, NodeId, PeerMessage, SendError, Until, Wire};
use bytes::Bytes;
use futures_util::future::join_all;
use memberlist_protocol::wire::message::{Message as Said, UserBroadcast};
use memberlist_tests::forged::packet;
use memberlist_tests::members::with_cluster;
use memberlist_tests::moving_host::{Machine, anywhere, eth, host};
use memberlist_tests::recorder::Recorder;
use memberlist_tests::{World, addr, ms, paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::listener::broadcast;

/// Maximum datagram size for an MTU of 1,280 bytes, after IPv6 and UDP headers.
const NARROW: usize = 1280 - 40 - 8;

/// Returns a configuration with enough retransmissions that gossip reliably reaches every member.
fn settings() -> Config {
    Config { retransmit_mult: 16, ..Config::lan() }
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "paths.note/1")]
struct Note(Bytes);

/// How a node has received one payload.
#[derive(Default)]
struct Delivery {
    count: usize,
    /// Whether the last delivery of the payload as raw bytes used a stream.
    used_stream: bool,
}

/// The raw bytes and the notes that one node has received.
#[derive(Clone, Default)]
struct Deliveries {
    by_payload: Rc<RefCell<BTreeMap<Bytes, Delivery>>>,
    /// The sender of each note.
    senders: Rc<RefCell<Vec<NodeId>>>,
}

impl Deliveries {
    /// Returns how often a payload has arrived.
    fn times(&self, payload: &Bytes) -> usize {
        self.by_payload.borrow().get(payload).map_or(0, |delivery| delivery.count)
    }
}

fn listen(node: &Cluster) -> Deliveries {
    let deliveries = Deliveries::default();

    let by_payload = deliveries.by_payload.clone();
    let bytes_recorder = Recorder::spawn(move |message: UserBytes| {
        let mut by_payload = by_payload.borrow_mut();
        let delivery = by_payload.entry(message.bytes).or_default();
        delivery.count += 1;
        delivery.used_stream = message.reliable;
    });

    let Deliveries { by_payload, senders } = deliveries.clone();
    let note_recorder = Recorder::spawn(move |message: FromPeer<Note>| {
        let Note(payload) = message.msg;
        senders.borrow_mut().push(message.from);
        by_payload.borrow_mut().entry(payload).or_default().count += 1;
    });

    node.serve_bytes(bytes_recorder.recipient()).expect("the node is running").detach();
    node.serve_from::<Note>(note_recorder.recipient()).expect("the node is running").detach();
    deliveries
}

/// Returns a payload that is padded to 80 bytes.
fn text(content: impl std::fmt::Display) -> Bytes {
    Bytes::from(format!("{content:.<80}"))
}

/// Drops a node's outgoing datagrams, incoming datagrams, or both. Streams are unaffected.
fn block_udp(world: &World, node: usize, [blocks_outgoing, blocks_incoming]: [bool; 2]) {
    let blocked = Link { loss: 1.0, ..Link::default() };
    world.network.set_outward(addr(node), blocks_outgoing.then(|| blocked.clone()));
    world.network.set_inward(addr(node), blocks_incoming.then_some(blocked));
}

/// Broadcasts from node `origin`, waits until all peers have received the message, and checks the sender's
/// result.
async fn broadcast_to_all(
    world: &World,
    recorders: &[Deliveries],
    origin: usize,
    payload: Bytes,
    within: Duration,
) {
    let sent = broadcast(&world.nodes[origin], payload.clone());

    let unreached_peers = || -> Vec<usize> {
        let peers = (0..recorders.len()).filter(|node| *node != origin);
        peers.filter(|peer| recorders[*peer].times(&payload) == 0).collect()
    };
    let reached_all = world.wait_until(within, |_| unreached_peers().is_empty()).await;
    assert!(reached_all.is_some(), "{payload:?} has not reached {:?}", unreached_peers());
    assert_eq!(timeout(within, sent).await, Ok(Ok(())));
}

#[test]
fn member_with_blocked_udp_gets_each_broadcast_once_and_can_broadcast() {
    for (seed, ways) in [[true, true], [true, false], [false, true]].into_iter().enumerate() {
        with_cluster(seed as u64, settings(), 5, async |world| {
            let recorders: Vec<_> = world.nodes.iter().map(listen).collect();
            block_udp(&world, 4, ways);
            // No peer has detected the blocked UDP yet.
            broadcast_to_all(&world, &recorders, 0, text("at once"), secs(5)).await;
            broadcast_to_all(&world, &recorders, 4, text("at once, from there"), secs(5)).await;
            sleep(secs(10)).await;
            for n in 0..20 {
                broadcast_to_all(&world, &recorders, n % 5, text(n), secs(1)).await;
            }
            sleep(secs(10)).await;
            for recorder in &recorders {
                assert!(
                    recorder.by_payload.borrow().values().all(|delivery| delivery.count == 1),
                    "{ways:?}"
                );
            }
            assert!(world.nodes.iter().all(|node| node.view().alive_count() == 5));
        });
    }
}

#[test]
fn member_with_blocked_udp_gets_few_copies_in_a_large_cluster() {
    paused(async {
        const NODES: usize = 120;
        let world = World::cluster(4, settings(), NODES).await;
        let recorders: Vec<_> = world.nodes.iter().map(listen).collect();
        let deaf = NODES - 1;
        block_udp(&world, deaf, [true, true]);
        sleep(secs(10)).await;
        let copies = || {
            let metrics = world.nodes[deaf].metrics();
            metrics.dropped["seen_broadcast"] + recorders[deaf].by_payload.borrow().len() as u64
        };
        let before = copies();
        let origins = (0..20).map(|n| if n % 4 == 0 { deaf } else { n * 5 });
        for (n, origin) in origins.enumerate() {
            broadcast_to_all(&world, &recorders, origin, text(n), secs(5)).await;
        }
        sleep(secs(10)).await;
        let copies = copies() - before;
        eprintln!("{copies} copies of 20 broadcasts");
        assert!((20..=20 * 25).contains(&copies), "{copies} copies of 20 broadcasts");

        block_udp(&world, deaf, [false, false]);
        sleep(secs(10)).await;
        for n in 20..30 {
            broadcast_to_all(&world, &recorders, n, text(n), secs(5)).await;
        }
        sleep(secs(5)).await;
        for recorder in &recorders {
            let by_payload = recorder.by_payload.borrow();
            assert!(by_payload.values().all(|delivery| delivery.count == 1));
            assert!(
                (20..30)
                    .filter(|n| by_payload.get(&text(n)).is_none_or(|delivery| delivery.used_stream))
                    .count()
                    <= 1
            );
        }
    });
}

#[test]
fn broadcasts_go_over_streams_where_no_datagram_gets_through() {
    with_cluster(5, settings(), 30, async |world| {
        let recorders: Vec<_> = world.nodes.iter().map(listen).collect();
        world.network.set_default(Link { loss: 1.0, ..Link::default() });
        sleep(secs(10)).await;
        for n in 0..5 {
            broadcast_to_all(&world, &recorders, n * 5, text(n), secs(10)).await;
        }
    });
}

#[test]
fn distant_member_with_blocked_udp_keeps_up_with_many_broadcasts() {
    with_cluster(9, settings(), 4, async |world| {
        let recorders: Vec<_> = world.nodes.iter().map(listen).collect();
        let far = ms(50);
        world.network.set_default(Link { latency: far..far, ..Link::default() });
        let blocked = Link { latency: far..far, loss: 1.0, ..Link::default() };
        world.network.set_outward(addr(3), Some(blocked.clone()));
        world.network.set_inward(addr(3), Some(blocked));
        sleep(secs(10)).await;
        for n in 0..400 {
            broadcast(&world.nodes[0], text(n));
        }
        // Without pipelining, each broadcast would take a round trip.
        let all = |_: &World| (0..400).all(|n| recorders[3].times(&text(n)) == 1);
        assert!(
            world.wait_until(secs(5), all).await.is_some(),
            "{} of 400",
            recorders[3].by_payload.borrow().len()
        );
    });
}

#[test]
fn member_with_blocked_udp_is_seen_to_leave() {
    with_cluster(10, settings(), 5, async |world| {
        block_udp(&world, 4, [true, true]);
        sleep(secs(10)).await;
        world.nodes[4].leave(secs(5)).await.expect("the node is running");
        world.nodes[4].shutdown().await;
        sleep(secs(60)).await;
        assert!(world.all_hold(0..4, 4, MemberState::Left));
    });
}

#[test]
fn member_with_blocked_udp_learns_of_changes_and_its_own_spread() {
    with_cluster(6, settings(), 5, async |mut world| {
        block_udp(&world, 4, [true, true]);
        sleep(secs(10)).await;
        world.start(1).await;
        world.join([5]).await;
        world.nodes[0].set_meta(text("of 0")).await.expect("the call is accepted");
        world.nodes[4].set_meta(text("of 4")).await.expect("the call is accepted");
        let meta =
            |node: &Cluster, of: &str| node.view().get(of).map(|m| m.meta.to_vec()).unwrap_or_default();
        let known = |world: &World| {
            let heard = meta(&world.nodes[4], "n000") == text("of 0");
            heard && world.nodes[..4].iter().all(|node| meta(node, "n004") == text("of 4"))
        };
        let ready = world.nodes[4].ready(Until::Members(6), Config::lan().push_pull_interval).await;
        assert!(ready.unwrap().is_met());
        assert!(world.wait_until(Config::lan().push_pull_interval, known).await.is_some());
    });
}

/// Starts nodes on a network with a small MTU, with metadata and ping payloads of the maximum size.
async fn narrow(seed: u64, config: Config, has_key: bool, label: &str) -> (World, Vec<Deliveries>) {
    const NODES: usize = 12;

    let mut world = World::new(seed, config);
    world.network.set_default(Link { largest: NARROW, ..Link::default() });
    for index in 0..NODES {
        let mut builder = world.builder(index).label(label);
        if has_key {
            builder = builder.key(Key::from_bytes(&[3; 32]).expect("a key"));
        }
        world.add(builder).await;
    }
    world.join_first().await;
    world.all_see(NODES, secs(30)).await;

    for node in &world.nodes {
        node.set_ping_payload(vec![7; 512].into()).expect("within the size limit");
        node.set_meta(vec![7; 512].into()).await.expect("within the size limit");
    }
    // Wait for the membership gossip to finish, because it takes precedence over messages.
    sleep(secs(10)).await;

    let recorders = world.nodes.iter().map(listen).collect();
    (world, recorders)
}

#[test]
fn narrow_paths_carry_all_messages_and_no_packet_is_too_long() {
    let long = "l".repeat(255);
    let native = || Config { gossiped_broadcast_size: 1400, ..settings() };
    let hashicorp = || Config { wire: Wire::HashiCorp, ..native() };
    let cases = [
        (native(), false, ""),
        (native(), true, "shop"),
        (native(), true, &long),
        (Config { compress_packets: true, ..native() }, true, ""),
        (hashicorp(), false, ""),
        (hashicorp(), true, "shop"),
    ];
    for (seed, (config, has_key, label)) in (0..).zip(cases) {
        let wire = config.wire;
        paused(async {
            let (world, recorders) = narrow(seed, config, has_key, label).await;
            let case = NarrowCase { seed, is_native: wire == Wire::Native, world, recorders };
            case.check_casts().await;
            case.check_broadcasts().await;
            case.check_lengths_up_to_a_full_packet().await;
            assert_eq!(case.world.network.stats().too_large, 0, "case {seed}");
        });
    }
}

/// A cluster on a network with a small MTU.
struct NarrowCase {
    seed: u64,
    /// Whether the native wire format is used. With the HashiCorp format, there are no typed messages, and
    /// members do not forward broadcasts.
    is_native: bool,
    world: World,
    recorders: Vec<Deliveries>,
}

impl NarrowCase {
    async fn check_casts(&self) {
        let Self { seed, world, recorders, .. } = self;
        let peer = world.peer(0, 1);
        let mut payloads = Vec::new();
        for number in 0..20 {
            peer.cast_bytes(text(number)).expect("the queue has capacity");
            world.nodes[2].send_to_address(addr(1), text(100 + number)).expect("the queue has capacity");
            payloads.extend([text(number), text(100 + number)]);
            if self.is_native {
                peer.cast(&Note(text(200 + number))).expect("the queue has capacity");
                payloads.push(text(200 + number));
            }
        }

        let has_each_once = |_: &World| payloads.iter().all(|payload| recorders[1].times(payload) == 1);
        let arrived = world.wait_until(secs(5), has_each_once).await;
        assert!(arrived.is_some(), "case {seed}: {:?}", recorders[1].by_payload.borrow().len());
    }

    async fn check_broadcasts(&self) {
        const ORIGIN: usize = 3;

        let Self { seed, world, recorders, .. } = self;
        let payloads: Vec<_> = (300..320).map(text).collect();
        let broadcasts = payloads.iter().map(|payload| broadcast(&world.nodes[ORIGIN], payload.clone()));
        let results = join_all(broadcasts).await;
        assert!(results.iter().all(Result::is_ok));

        if self.is_native {
            let has_all = |node: usize| payloads.iter().all(|payload| recorders[node].times(payload) > 0);
            let have_all = |_: &World| (0..recorders.len()).filter(|node| *node != ORIGIN).all(has_all);
            assert!(world.wait_until(secs(5), have_all).await.is_some(), "case {seed}");
        }
    }

    async fn check_lengths_up_to_a_full_packet(&self) {
        let Self { seed, world, recorders, .. } = self;
        let peer = world.peer(0, 1);
        let Err(SendError::TooLarge { max, .. }) = peer.cast_bytes(vec![1; 5000].into()) else { panic!() };

        for len in (700..max).step_by(50).chain([max]) {
            let payload = Bytes::from(vec![1; len]);
            peer.cast_bytes(payload.clone()).expect("within the size limit");
            world.nodes[2].send_to_address(addr(1), payload.clone()).expect("within the size limit");
            let has_both = |_: &World| recorders[1].times(&payload) == 2;
            assert!(world.wait_until(secs(5), has_both).await.is_some(), "case {seed}: {len} bytes");

            if self.is_native {
                let payload = Bytes::from(vec![2; len]);
                broadcast_to_all(world, recorders, 4, payload, secs(5)).await;
            }
        }
    }
}

#[test]
fn broadcast_from_a_peer_with_larger_packets_is_passed_on() {
    with_cluster(7, settings(), 30, async |world| {
        let recorders: Vec<_> = world.nodes.iter().map(listen).collect();
        let bytes = Bytes::from(vec![7; 1300]);
        let origin = world.id(29);
        let said = UserBroadcast { origin, id: 1 << 40, kind: "".into(), bytes: bytes.clone() };
        world.network.forge(&packet("", &Said::User(said)), addr(29), addr(0)).expect("the call is accepted");
        let all = |_: &World| recorders[..29].iter().all(|recorder| recorder.times(&bytes) == 1);
        assert!(world.wait_until(secs(5), all).await.is_some());
    });
}

#[test]
fn member_that_sends_from_another_address_is_known_by_its_name() {
    for key in [false, true] {
        paused(async {
            let mut world = World::new(8, settings());
            for i in 0..4 {
                let mut node = world.builder(i);
                if i == 1 {
                    // The host sends and dials from its first interface.
                    let machine = Machine::new(&world, &[1, 99], host(&[eth(99), eth(1)]));
                    node = node.network(machine).bind_addr(anywhere()).advertise_addr(addr(1));
                }
                if key {
                    node = node.key(Key::from_bytes(&[3; 32]).expect("a key"));
                }
                let node = node.start().await.expect("the node starts");
                world.nodes.push(node);
            }
            world.join(1..4).await;
            assert!(world.nodes[1].ready(Until::Members(4), secs(30)).await.unwrap().is_met());
            let recorders: Vec<_> = world.nodes.iter().map(listen).collect();
            // Send before the first ping: datagrams to one member, and link messages to the other two.
            for n in 0..50 {
                world.peer(1, 0).cast(&Note(text(n))).expect("the queue has capacity");
            }
            for to in [2, 3] {
                let sent = world.peer(1, to).send(&Note(text("sent"))).expect("the queue has capacity");
                assert_eq!(timeout(secs(5), sent).await, Ok(Ok(())), "encrypted: {key}");
            }
            let all = |_: &World| (0..50).all(|n| recorders[0].times(&text(n)) == 1);
            assert!(world.wait_until(secs(5), all).await.is_some(), "encrypted: {key}");
            let id = world.id(1);
            for recorder in [&recorders[0], &recorders[2], &recorders[3]] {
                assert!(recorder.senders.borrow().iter().all(|from| *from == id));
            }
        });
    }
}
