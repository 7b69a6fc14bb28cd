//! Backpressure: queues that are bounded for all peers together, and peers that accept only short
//! messages.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, Context, Handler, Message, MessageResult};
use actix_memberlist::{AskError, Cause, Cluster, Config, NotSent, PeerMessage, SendError};
use bytes::Bytes;
use memberlist_tests::loopback::started;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

const SOON: Duration = secs(20);

/// Bytes, and how many bytes the answer is to have.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Bytes")]
struct Load {
    bytes: Bytes,
    back: usize,
}

/// Keeps the lengths of the messages that it handles.
#[derive(Default)]
struct Scales(Rc<RefCell<Vec<usize>>>);

impl Actor for Scales {
    type Context = Context<Self>;
}

impl Handler<Load> for Scales {
    type Result = MessageResult<Load>;
    fn handle(&mut self, load: Load, _: &mut Context<Self>) -> Self::Result {
        self.0.borrow_mut().push(load.bytes.len());
        MessageResult(vec![1; load.back].into())
    }
}

fn serve(node: &Cluster) -> Rc<RefCell<Vec<usize>>> {
    let scales = Scales::default();
    let heard = scales.0.clone();
    node.serve::<Load>(scales.start().recipient()).expect("it runs").detach();
    heard
}

fn load(len: usize) -> Load {
    Load { bytes: vec![7; len].into(), back: 0 }
}

/// Two nodes, the second of which accepts shorter messages than the first.
async fn unequal(small: Config) -> World {
    let mut world = World::new(1, Config::lan());
    world.start(1).await;
    world.nodes.push(started(world.builder(1).config(small)).await);
    world.join([1]).await;
    world.all_see(2, SOON).await;
    world
}

#[test]
fn queues_of_all_peers_share_one_bound() {
    with_cluster(3, Config { total_queue_bytes: 100_000, ..Config::lan() }, 4, async |world| {
        world.nodes.iter().for_each(|node| drop(serve(node)));
        let peers: Vec<_> = (1..4).map(|to| world.peer(0, to)).collect();
        // Nothing is sent before this turn ends.
        let sent: Vec<_> =
            peers.iter().map(|peer| peer.send(&load(30_000)).expect("there is room")).collect();
        assert!(matches!(peers[0].send(&load(30_000)), Err(SendError::Full)));
        let waiting = world.nodes[0].metrics().links_queued_bytes;
        assert!((90_000..=100_000).contains(&waiting), "{waiting}");
        let last = peers[0].send(&load(5_000)).expect("there is room");
        // A message that leaves for any peer makes room for the others.
        let large = load(60_000);
        let more = peers[1].send_wait(&large);
        let (more, _) = timeout(SOON, async { tokio::join!(more, last) }).await.expect("in time");
        let more = more.expect("there is room");
        for sent in sent.into_iter().chain([more]) {
            assert_eq!(timeout(SOON, sent).await.expect("in time"), Ok(()));
        }
        let metrics = world.nodes[0].metrics();
        assert_eq!((metrics.links, metrics.links_queued_bytes), (3, 0));
        // A message that is larger than the whole queue goes alone.
        let sent = peers[2].send(&load(300_000)).expect("nothing else waits");
        assert!(matches!(peers[0].send(&load(0)), Err(SendError::Full)));
        assert_eq!(timeout(SOON, sent).await.expect("in time"), Ok(()));
    });
}

#[test]
fn broadcasts_take_no_room_from_messages() {
    with_cluster(4, Config { total_queue_bytes: 100_000, ..Config::lan() }, 4, async |world| {
        world.nodes.iter().for_each(|node| drop(serve(node)));
        let spread = world.nodes[0].broadcast_bytes(actix_memberlist::Broadcast::new(vec![1; 90_000]));
        let sent = world.peer(0, 1).send(&load(90_000)).expect("there is room");
        assert_eq!(timeout(SOON, sent).await.expect("in time"), Ok(()));
        let spread = timeout(SOON, spread.expect("taken")).await.expect("in time");
        assert_eq!(spread, Err(NotSent::Never(Cause::NoHandler)), "it has been everywhere");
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
        // Before the first connection it is not known what the peer accepts.
        let all = [10, 20_000, 200_000, 1_000].map(|len| peer.send(&load(len)).expect("it is queued"));
        let mut outcomes = Vec::new();
        for sent in all {
            outcomes.push(timeout(SOON, sent).await.expect("in time"));
        }
        let large = Err(NotSent::Never(Cause::TooLarge));
        assert_eq!(outcomes, [Ok(()), Ok(()), large, Ok(())]);
        let too_large = peer.send(&load(200_000)).expect_err("it is known now");
        assert!(
            matches!(too_large, SendError::TooLarge { max: 100_000, len } if len > 200_000),
            "{too_large}"
        );
        let sent = peer.send(&load(4_000)).expect("it goes by the bulk lane");
        assert_eq!(timeout(SOON, sent).await.expect("in time"), Ok(()));
        let mut heard = heard.borrow().clone();
        heard.sort_unstable();
        assert_eq!(heard, [10, 1_000, 4_000, 20_000]);
        let lanes = world.nodes[1].metrics().lanes;
        assert_eq!((lanes["ordered"].received, lanes["bulk"].received), (2, 2), "{lanes:?}");
        let lanes = world.nodes[0].metrics().lanes;
        assert_eq!((lanes["ordered"].queued, lanes["bulk"].queued), (3, 2), "as they were taken: {lanes:?}");
        let (delivered, lost) = (lanes.values().map(|l| l.delivered).sum::<u64>(), lanes["bulk"].undelivered);
        assert_eq!((delivered, lost), (4, 1), "{lanes:?}");
    });
}

#[test]
fn answer_too_large_for_its_asker_is_an_error_and_delays_nothing() {
    paused(async {
        let small = Config { max_message_size: 100_000, ..Config::lan() };
        let world = unequal(small).await;
        serve(&world.nodes[0]);
        let peer = world.peer(1, 0);
        let ask = async |back| peer.ask(&Load { bytes: Bytes::new(), back }, SOON).await;
        let (short, long, last) = tokio::join!(ask(10), ask(400_000), ask(20));
        assert_eq!(short.expect("it fits").len(), 10);
        assert_eq!(last.expect("it fits").len(), 20);
        let Err(AskError::Reply(why)) = long else { panic!("{long:?}") };
        assert!(why.contains("400") && why.contains("100000"), "{why}");
    });
}
