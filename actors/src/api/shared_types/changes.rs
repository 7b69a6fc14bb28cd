//! The broadcasts by which a node tells the others of its writes.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use actix::Message;
use memberlist_protocol::sync::lww_map::Write;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::api::handle::HandleNode;
use crate::messaging::own_broadcasts::{Broadcast, Spread};
use crate::metrics::DropReason;
use crate::supervisor::lock;
use crate::types::peer_message::{self, PeerMessage};

/// The most broadcasts of one round.
const ROUND: usize = 16;

/// The shortest time between two rounds.
const PAUSE: Duration = Duration::from_millis(10);

/// The bytes that count for a [`MapChanges`] besides its name and its writes.
const HEAD: usize = 12;

/// Writes of one node, for all others.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
pub(super) struct Changes(pub(super) Vec<MapChanges>);

impl PeerMessage for Changes {
    const KIND: &'static str = "memberlist.writes/1";
}

/// The writes to one map.
#[derive(Serialize, Deserialize)]
pub(super) struct MapChanges {
    pub(super) name: String,
    /// That of the writer's types.
    pub(super) fingerprint: u32,
    pub(super) writes: Vec<Write>,
}

/// The broadcasts of the last round, which a leave waits for.
#[derive(Default)]
pub(super) struct Outgoing(Mutex<Vec<Spread>>);

/// Broadcasts this node's writes: the first at once, and those that follow in rounds. It never ends.
pub(super) async fn broadcast_writes(node: Arc<HandleNode>) {
    loop {
        while let (spreads, bytes @ 1..) = broadcast(&node) {
            *lock(&node.replicas.outgoing.0) = spreads;
            let pause = if bytes > node.config.gossiped_broadcast_size {
                // These go over links, and only so many may wait there for a member that is slow.
                node.config.gossip_interval
            } else {
                // If all members write, the cluster carries a thousand broadcasts a second.
                Duration::from_millis(node.view.borrow().alive_count() as u64)
            };
            sleep(pause.max(PAUSE)).await;
        }
        // Waiting comes last, because writes may be unsent when this task is restarted.
        node.replicas.written.notified().await;
    }
}

/// Queues one round of broadcasts of unsent writes. Returns them, and their bytes.
fn broadcast(node: &HandleNode) -> (Vec<Spread>, usize) {
    let (mut spreads, mut len) = (Vec::new(), 0);
    for changes in std::iter::from_fn(|| take_unsent(node)).take(ROUND) {
        let spread = peer_message::encode(&changes).and_then(|bytes| {
            len += bytes.len();
            node.broadcast(Changes::KIND, Broadcast::new(bytes))
        });
        match spread {
            Ok(spread) => spreads.push(spread),
            // The others pull them after their next push/pull.
            Err(_) => node.counters.drop(DropReason::Undelivered),
        }
    }
    (spreads, len)
}

/// Takes unsent writes for one message.
fn take_unsent(node: &HandleNode) -> Option<Changes> {
    let (mut contents, mut changes, mut size) = (node.replicas.write(), Vec::<MapChanges>::new(), 0);
    while size < node.page_size()
        && let Some((number, key)) = contents.unsent.pop_first()
    {
        let replica = &contents.replicas[number];
        // A tombstone may have expired.
        let Some(write) = contents.map(number).get(&key) else { continue };
        size += write.size();
        match changes.last_mut().filter(|last| *last.name == *replica.name) {
            Some(last) => last.writes.push(write),
            None => {
                size += HEAD + replica.name.len();
                let name = replica.name.to_string();
                changes.push(MapChanges { name, fingerprint: replica.fingerprint, writes: vec![write] });
            }
        }
    }
    Some(Changes(changes)).filter(|changes| !changes.0.is_empty())
}

/// Broadcasts all unsent writes without a pause, and waits until they and those of the last round are sent.
pub(super) async fn flush(node: &HandleNode) {
    let mut spreads = std::mem::take(&mut *lock(&node.replicas.outgoing.0));
    loop {
        spreads.extend(broadcast(node).0);
        if spreads.is_empty() {
            return;
        }
        for spread in spreads.drain(..) {
            let _ = spread.await;
        }
    }
}
