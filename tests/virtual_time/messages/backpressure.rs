//! Backpressure: the queue limit shared by all peers, and peers with lower message size limits.

use std::time::Duration;

use actix::Message;
use actix_memberlist::{AskError, Cause, Cluster, Config, NotSent, PeerMessage, SendError};
use bytes::Bytes;
use futures_util::future::join_all;
use memberlist_tests::loopback::started;
use memberlist_tests::members::with_cluster;
use memberlist_tests::recorder::{Recorder, Records};
use memberlist_tests::{World, paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

const TIMEOUT: Duration = secs(20);

/// A request with a payload and the desired reply size in bytes.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Bytes")]
struct Load {
    bytes: Bytes,
    back: usize,
}

/// Serves `Load`, and records the length of each message.
fn serve(node: &Cluster) -> Records<usize> {
    let lengths = Records::default();
    let heard = lengths.clone();
    let recorder = Recorder::spawn(move |load: Load| {
        lengths.borrow_mut().push(load.bytes.len());
        vec![1; load.back].into()
    });
    node.serve(recorder.recipient()).expect("the node is running").detach();
    heard
}

fn load(len: usize) -> Load {
    Load { bytes: vec![7; len].into(), back: 0 }
}

/// Starts two nodes. Node 1 uses `small`, which has lower message size limits.
async fn unequal(small: Config) -> World {
    let mut world = World::new(1, Config::lan());
    world.start(1).await;
    world.nodes.push(started(world.builder(1).config(small)).await);
    world.join([1]).await;
    world.all_see(2, TIMEOUT).await;
    world
}

#[test]
fn queues_of_all_peers_share_one_bound() {
    with_cluster(3, Config { total_queue_bytes: 100_000, ..Config::lan() }, 4, async |world| {
        world.nodes.iter().for_each(|node| drop(serve(node)));
        let peers: Vec<_> = (1..4).map(|to| world.peer(0, to)).collect();
        // Nothing is sent until this task yields.
        let sent: Vec<_> =
            peers.iter().map(|peer| peer.send(&load(30_000)).expect("the queue has capacity")).collect();
        assert!(matches!(peers[0].send(&load(30_000)), Err(SendError::Full)));
        let waiting = world.nodes[0].metrics().links_queued_bytes;
        assert!((90_000..=100_000).contains(&waiting), "{waiting}");
        let last = peers[0].send(&load(5_000)).expect("the queue has capacity");
        // Sending a message to any peer frees capacity for all peers.
        let large = load(60_000);
        let more = peers[1].send_wait(&large);
        let (more, _) = timeout(TIMEOUT, async { tokio::join!(more, last) }).await.expect("no timeout");
        let more = more.expect("the queue has capacity");
        for sent in sent.into_iter().chain([more]) {
            assert_eq!(timeout(TIMEOUT, sent).await.expect("no timeout"), Ok(()));
        }
        let metrics = world.nodes[0].metrics();
        assert_eq!((metrics.links, metrics.links_queued_bytes), (3, 0));
        // A message larger than the queue limit is accepted if the queue is empty.
        let sent = peers[2].send(&load(300_000)).expect("the queue is empty");
        assert!(matches!(peers[0].send(&load(0)), Err(SendError::Full)));
        assert_eq!(timeout(TIMEOUT, sent).await.expect("no timeout"), Ok(()));
    });
}

#[test]
fn broadcasts_do_not_use_the_message_queue_capacity() {
    with_cluster(4, Config { total_queue_bytes: 100_000, ..Config::lan() }, 4, async |world| {
        world.nodes.iter().for_each(|node| drop(serve(node)));
        let spread = world.nodes[0].broadcast_bytes(actix_memberlist::Broadcast::new(vec![1; 90_000]));
        let sent = world.peer(0, 1).send(&load(90_000)).expect("the queue has capacity");
        assert_eq!(timeout(TIMEOUT, sent).await.expect("no timeout"), Ok(()));
        let spread = timeout(TIMEOUT, spread.expect("the message is accepted")).await.expect("no timeout");
        assert_eq!(spread, Err(NotSent::Never(Cause::NoHandler)), "the broadcast reached all members");
        assert_eq!(world.nodes[0].metrics().links_queued_bytes, 0);
    });
}

#[test]
fn message_too_large_for_its_peer_is_refused_and_delays_nothing() {
    paused(async {
        let small = Config { max_ordered_size: 2_000, max_message_size: 100_000, ..Config::lan() };
        let world = unequal(small).await;
        let heard = serve(&world.nodes[1]);
        let peer = world.peer(0, 1);

        // The peer's limits are unknown before the first connection.
        let all =
            [10, 20_000, 200_000, 1_000].map(|len| peer.send(&load(len)).expect("the message is queued"));
        let mut outcomes = Vec::new();
        for sent in all {
            outcomes.push(timeout(TIMEOUT, sent).await.expect("no timeout"));
        }
        let large = Err(NotSent::Never(Cause::TooLarge));
        assert_eq!(outcomes, [Ok(()), Ok(()), large, Ok(())]);

        // Now the sender applies the peer's limits itself.
        let too_large = peer.send(&load(200_000)).expect_err("the peer's limit is known");
        assert!(
            matches!(too_large, SendError::TooLarge { max: 100_000, len } if len > 200_000),
            "{too_large}"
        );
        let sent = peer.send(&load(4_000)).expect("the message uses the bulk lane");
        assert_eq!(timeout(TIMEOUT, sent).await.expect("no timeout"), Ok(()));

        let mut heard = heard.borrow().clone();
        heard.sort_unstable();
        assert_eq!(heard, [10, 1_000, 4_000, 20_000]);
        let lanes = world.nodes[1].metrics().lanes;
        assert_eq!((lanes["ordered"].received, lanes["bulk"].received), (2, 2), "{lanes:?}");
        let lanes = world.nodes[0].metrics().lanes;
        assert_eq!(
            (lanes["ordered"].queued, lanes["bulk"].queued),
            (3, 2),
            "messages are counted by the lane in which they were queued: {lanes:?}"
        );
        let (delivered, lost) = (lanes.values().map(|l| l.delivered).sum::<u64>(), lanes["bulk"].undelivered);
        assert_eq!((delivered, lost), (4, 1), "{lanes:?}");
    });
}

#[test]
fn reply_too_large_for_the_caller_fails_and_delays_nothing() {
    paused(async {
        let small = Config { max_message_size: 100_000, ..Config::lan() };
        let world = unequal(small).await;
        serve(&world.nodes[0]);
        let peer = world.peer(1, 0);
        let ask = async |back| peer.ask(&Load { bytes: Bytes::new(), back }, TIMEOUT).await;
        let (short, long, last) = tokio::join!(ask(10), ask(400_000), ask(20));
        assert_eq!(short.expect("within the size limit").len(), 10);
        assert_eq!(last.expect("within the size limit").len(), 20);
        let Err(AskError::Reply(why)) = long else { panic!("{long:?}") };
        assert!(why.contains("400") && why.contains("100000"), "{why}");
    });
}

#[test]
fn large_messages_from_many_senders_do_not_wait_for_each_others_memory() {
    let limit = 2 << 20;
    let config =
        Config { max_message_size: limit, max_state_size: limit, compress_streams: false, ..Config::lan() };
    with_cluster(5, config, 11, async |world| {
        serve(&world.nodes[0]);
        let ask = async |from| world.peer(from, 0).ask(&load(limit - 100), secs(5)).await.is_ok();
        assert_eq!(join_all((1..11).map(ask)).await, [true; 10]);
    });
}
