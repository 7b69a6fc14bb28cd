//! Nodes with large member tables: delta push/pull, catching up on a gossip backlog, and the memory use of a
//! seed. Two nodes are real. The other members exist only as records.

use std::any::Any;
use std::net::SocketAddr;

use actix_memberlist::network::{Dialing, Endpoint, Network};
use actix_memberlist::{Cluster, Config, MemberState};
use bytes::Bytes;
use memberlist_protocol::membership::{Member, NodeId};
use memberlist_protocol::sync::differences;
use memberlist_protocol::wire::message::{Alive, Remembered, StateHeader};
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::state::{Question, State};
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_tests::altered_network::{Alteration, Altered};
use memberlist_tests::{World, addr, paused, secs, seed, silent};
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;

use super::delegates::{Behaviour, share};

/// Returns one record per state for a member that exists only as a record.
fn records(i: usize, states: &[MemberState]) -> impl Iterator<Item = Remembered> {
    let at = SocketAddr::from(([10, 5, (i / 250) as u8, (i % 250) as u8], 9));
    let mut alive =
        Alive::of(&Member::new(NodeId::new(format!("m{i}"), 1), at, 1, std::time::Instant::now()));
    alive.meta = vec![i as u8; 100].into();
    states.iter().map(move |state| Remembered { alive: alive.clone(), state: *state })
}

/// Sends a node a full state on behalf of the first of `members`, without reading the reply. Returns a guard
/// that keeps the stream open.
async fn send_members(world: &World, to: usize, members: impl Iterator<Item = Remembered>) -> Box<dyn Any> {
    let members: Vec<_> = members.collect();
    let from = members[0].alive.id.clone();
    let versions = members[0].alive.versions;
    let header = StateHeader { from, versions, join: false, tentative: false, members: 0, user_len: 0 };
    send(world, to, &State::encode(header, members.into_iter(), &[])).await
}

/// Sends a node an encoded state, without reading the reply. Returns a guard that keeps the stream open.
async fn send(world: &World, to: usize, state: &[u8]) -> Box<dyn Any> {
    let endpoint = world.network.bind("10.9.9.9:0".parse().unwrap()).await.unwrap();
    let mut stream = endpoint.dial(addr(to)).await.unwrap();
    let opening = Envelope::new("").unwrap().open_stream(StreamKind::PushPull);
    stream.write_all(&[&opening[..], &(state.len() as u32).to_le_bytes(), state].concat()).await.unwrap();
    Box::new((stream, endpoint))
}

fn stream_bytes(node: &Cluster) -> u64 {
    let metrics = node.metrics();
    metrics.stream_bytes_sent + metrics.stream_bytes_received
}

#[test]
fn periodic_push_pull_transfers_only_differences_and_shared_states() {
    paused(async {
        let config = Config { push_pull_interval: secs(30), compress_streams: false, ..silent() };
        let mut world = World::new(1, config);
        world.start(2).await;
        world.nodes[1].join(&[&seed(0)]).await.unwrap();
        sleep(secs(20)).await;
        for node in 0..2 {
            // Each node remembers a different set of members that have left.
            let former =
                (0..600).flat_map(|i| records(1000 * node + i, &[MemberState::Alive, MemberState::Left]));
            let _open = send_members(&world, node, former).await;
            sleep(secs(1)).await;
            assert_eq!(world.nodes[node].view().count(MemberState::Left), 600);
        }
        let before = stream_bytes(&world.nodes[0]);
        let words = [0, 1].map(|i| share::<1>(&world.nodes[i], &format!("of-{i}"), Behaviour::Prompt));
        for (node, meta) in world.nodes.iter().zip(["first", "second"]) {
            node.set_meta(Bytes::from_static(meta.as_bytes())).await.unwrap();
        }
        // Only node 1 is notified that a member joins and leaves.
        let _open = send_members(&world, 1, records(5000, &[MemberState::Alive])).await;
        let knows =
            |state| move |world: &World| world.nodes[0].view().get("m5000").map(|m| m.state) == Some(state);
        world.wait_until(secs(600), knows(MemberState::Alive)).await.unwrap();
        let _open = send_members(&world, 1, records(5000, &[MemberState::Left])).await;
        world.wait_until(secs(600), knows(MemberState::Left)).await.unwrap();

        let meta = |node: usize, of| world.nodes[node].view().get(world.id(of).name()).unwrap().meta.to_vec();
        assert_eq!([meta(1, 0), meta(0, 1)], [&b"first"[..], b"second"]);
        assert!(words.iter().all(|shared| shared.words.borrow().len() == 2));
        let bytes = stream_bytes(&world.nodes[0]) - before;
        assert!(bytes < 20_000, "transferred {bytes} bytes; a full state has 80,000");
    });
}

/// Connects every dial to one address, so that a real node responds for the members that exist only as records.
#[derive(Clone)]
struct DialsOnly(SocketAddr);

impl Alteration for DialsOnly {
    fn dial(&self, endpoint: &dyn Endpoint, _: SocketAddr) -> Dialing {
        endpoint.dial(self.0)
    }
}

#[test]
fn node_with_a_gossip_backlog_exchanges_differences_until_it_catches_up() {
    paused(async {
        let config = Config { probe_interval: secs(0), ..Config::lan() };
        let mut world = World::new(2, config);
        for (node, peer) in [(0, 1), (1, 0)] {
            world
                .add(world.builder(node).network(Altered(world.network.clone(), DialsOnly(addr(peer)))))
                .await;
        }
        world.meet().await;
        sleep(secs(60)).await;
        let _open = send_members(&world, 0, (0..2000).flat_map(|i| records(i, &[MemberState::Alive]))).await;
        // Only one in 2,000 of node 0's gossip packets goes to node 1.
        let knows_all = |world: &World| world.nodes[1].view().alive_count() == 2002;
        world.wait_until(secs(10), knows_all).await.unwrap();

        let is_drained = |world: &World| world.nodes.iter().all(|node| node.metrics().news_queued == 0);
        world.wait_until(secs(600), is_drained).await.unwrap();
        let before = world.nodes[0].metrics().states_dialled;
        sleep(secs(200)).await;
        assert!(before > 20 && world.nodes[0].metrics().states_dialled <= before + 1, "{before}");
    });
}

#[test]
fn unread_replies_use_no_more_memory_than_max_state_size() {
    paused(async {
        let mut world =
            World::new(3, Config { max_state_size: 1_500_000, compress_streams: false, ..silent() });
        world.start(2).await;
        for count in [5000, 1] {
            let _open =
                send_members(&world, 0, (0..count).flat_map(|i| records(i, &[MemberState::Alive]))).await;
            sleep(secs(1)).await;
        }
        // The memory limit allows two replies.
        assert_eq!(1_500_000 / world.nodes[0].metrics().state_size, 2);
        let mut open = Vec::new();
        for i in 0..5 {
            open.push(send_members(&world, 0, records(i, &[MemberState::Alive])).await);
            sleep(secs(1) / 10).await;
        }
        sleep(secs(6)).await;
        let metrics = world.nodes[0].metrics();
        assert_eq!((metrics.streams_open, metrics.dropped["too_many_states"]), (2, 3));
        // A joining node waits until that memory is released.
        world.nodes[1].join(&[&seed(0)]).await.unwrap();
        assert_eq!(world.nodes[1].view().alive_count(), 5002);
    });
}

#[test]
fn large_differences_are_refused_immediately_at_the_memory_limit() {
    paused(async {
        let mut world =
            World::new(4, Config { max_state_size: 1_500_000, compress_streams: false, ..silent() });
        world.start(2).await;
        let _open = send_members(&world, 0, (0..5000).flat_map(|i| records(i, &[MemberState::Alive]))).await;
        sleep(secs(1)).await;
        // Node 1 requests all records of node 0. The memory limit allows two such replies.
        let (large, small) = (world.nodes[0].view(), world.nodes[1].view());
        let comparison =
            differences::compare(large.members(), &differences::summary(small.members())).unwrap();
        let (own, names) =
            differences::find(&small, &comparison, &mut Xoshiro256PlusPlus::seed_from_u64(1)).unwrap();
        let question = State::asking(own, Question::Wanted(names), &[]).concat();
        let mut open = Vec::new();
        for _ in 0..3 {
            open.push(send(&world, 0, &question).await);
            sleep(secs(1) / 10).await;
        }
        let metrics = world.nodes[0].metrics();
        assert_eq!((metrics.streams_open, metrics.dropped["too_many_states"]), (2, 1));
    });
}
