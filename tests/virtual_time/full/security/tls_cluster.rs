//! TLS clusters with a new certificate authority for each test.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, Context, Handler, Message, ResponseFuture};
use actix_memberlist::peer_messages::Upload;
use actix_memberlist::{Cluster, Config, Peer, PeerMessage, Tls};
use futures_util::StreamExt;
use memberlist_tests::certificates::Authority;
use memberlist_tests::{World, secs};
use serde::{Deserialize, Serialize};

pub(super) const WAIT_TIMEOUT: Duration = secs(20);

/// The reasons for which a node drops a stream because of TLS.
pub(super) const TLS_DROP_REASONS: [&str; 6] =
    ["tls", "no_tls", "tls_certificate", "tls_alert", "tls_cut", "tls_broken"];

/// A request to double a number.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "u64")]
pub(super) struct Double(pub(super) u64);

impl PeerMessage for Double {
    const KIND: &'static str = "double/1";
}

/// The head of an upload. The response is the sum of the body's bytes, and whether the body was complete.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "(u64, bool)")]
pub(super) struct Store;

impl PeerMessage for Store {
    const KIND: &'static str = "store/1";
}

#[derive(Default)]
struct TestHandler {
    /// The numbers of the [`Double`] requests, in the order of their arrival.
    received: Rc<RefCell<Vec<u64>>>,
}

impl Actor for TestHandler {
    type Context = Context<Self>;
}

impl Handler<Double> for TestHandler {
    type Result = u64;
    fn handle(&mut self, Double(number): Double, _: &mut Context<Self>) -> u64 {
        self.received.borrow_mut().push(number);
        number * 2
    }
}

impl Handler<Upload<Store>> for TestHandler {
    type Result = ResponseFuture<(u64, bool)>;
    fn handle(&mut self, mut upload: Upload<Store>, _: &mut Context<Self>) -> Self::Result {
        Box::pin(async move {
            let mut sum = 0;
            while let Some(chunk) = upload.body.next().await {
                let Ok(chunk) = chunk else { return (sum, false) };
                sum += chunk.iter().map(|byte| u64::from(*byte)).sum::<u64>();
            }
            (sum, true)
        })
    }
}

/// Serves [`Double`] and [`Store`] on a node. Returns the log of the numbers that the node is asked to double.
pub(super) fn serve(node: &Cluster) -> Rc<RefCell<Vec<u64>>> {
    let handler = TestHandler::default();
    let received = handler.received.clone();
    let handler = handler.start();
    node.serve::<Double>(handler.clone().recipient()).expect("the node should be running").detach();
    node.serve_upload::<Store>(handler.recipient()).expect("the node should be running").detach();
    received
}

/// Returns the handle with which the node `from` sends to the node `to`.
pub(super) fn peer(from: &Cluster, to: &Cluster) -> Peer {
    from.peer(&to.view().local().id).expect("the peer should be known")
}

/// Adds a node that uses TLS.
pub(super) async fn start(world: &mut World, tls: &Tls) {
    let index = world.nodes.len();
    let builder = world.builder(index).tls(tls.clone());
    world.add(builder).await;
}

/// Starts a cluster of `size` nodes that use TLS.
pub(super) async fn cluster(seed: u64, authority: &Authority, size: usize) -> World {
    let mut world = World::new(seed, Config::lan());
    for _ in 0..size {
        start(&mut world, &authority.tls()).await;
    }
    world.meet().await;
    world
}

pub(super) fn dropped(node: &Cluster, reason: &str) -> u64 {
    node.metrics().dropped[reason]
}

/// Counts the streams that a node dropped because of TLS, by reason.
pub(super) fn tls_drops(node: &Cluster) -> Vec<(&'static str, u64)> {
    let counts = TLS_DROP_REASONS.map(|reason| (reason, dropped(node, reason)));
    counts.into_iter().filter(|(_, count)| *count > 0).collect()
}
