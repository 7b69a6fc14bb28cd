//! Broadcasts that are too large for gossip, and are sent over the link to each member instead. A link is the
//! reliable channel to one peer.

use std::sync::{Arc, Weak};

use memberlist_protocol::link::Lane;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::message::UserBroadcast;

use super::BroadcastQueue;
use crate::context::queued_broadcast::QueuedBroadcast;
use crate::messaging::broadcasts::encode_for_link;
use crate::messaging::send_queues::delivery::{BroadcastFanout, DeliveryReport};
use crate::messaging::send_queues::{MessageKind, OutboundMessage, losses};
use crate::metrics::DropReason;
use crate::public_types::{Cause, NotSent};
use crate::runtime::{LogLine, ResponseSender, log, now};

/// Maximum number of large broadcasts in flight.
const MAX_LARGE_BROADCASTS: usize = 256;

/// A large broadcast that may still be in flight.
pub(super) struct LargeBroadcast {
    name: Option<Arc<str>>,
    /// Collects the outcomes of the copies for all members. It is dropped when the last copy has an outcome.
    fanout: Weak<BroadcastFanout>,
}

impl BroadcastQueue {
    /// Cancels the in-flight large broadcasts that a newer broadcast replaces. A broadcast is replaced if its
    /// name equals `name` or appears in `replaces`. Also forgets the broadcasts that have finished.
    pub(super) fn invalidate_large(&self, name: Option<&str>, replaces: &[String]) {
        let is_replaced =
            |old_name: &str| name == Some(old_name) || replaces.iter().any(|replaced| replaced == old_name);

        let mut has_cancelled_any = false;
        self.state.borrow_mut().large.retain(|broadcast| {
            let Some(fanout) = broadcast.fanout.upgrade() else { return false };
            if broadcast.name.as_deref().is_some_and(is_replaced) {
                fanout.invalidate();
                has_cancelled_any = true;
                return false;
            }
            true
        });

        // The cancelled copies still occupy the send queues of the links.
        if has_cancelled_any {
            for link in &self.node.messaging.links.all() {
                link.purge(&self.node.core, now());
            }
        }
    }

    /// Sends a large broadcast to every other live member, using the link to each member.
    pub(super) fn send_large(
        &self,
        name: Option<Arc<str>>,
        replaces: &[String],
        message: UserBroadcast,
        responder: ResponseSender<Result<(), NotSent>>,
    ) {
        let node = &self.node;
        // Invalidate first, because the replaced broadcasts free capacity for this broadcast.
        self.invalidate_large(name.as_deref(), replaces);
        node.local.gossip.borrow_mut().invalidate(name.as_deref(), replaces, QueuedBroadcast::ended);

        let len = message.bytes.len();
        let in_flight = self.large_in_flight();
        if !has_room(&in_flight, len, node.core.config.peer_queue_bytes) {
            node.core.counters.count_drop(DropReason::NoRoom);
            let warning = "large broadcast refused: earlier ones still wait for a slow or unreachable member (max 256 \
                or peer_queue_bytes); use a topic instead";
            log!(node.core, LogLine::LargeBroadcastRefused, warn, in_flight = in_flight.len(), "{warning}");
            let _ = responder.send(Err(NotSent::Never(Cause::Busy)));
            return;
        }

        let view = node.core.view();
        let peers: Vec<_> = view.alive().filter(|member| member.id != view.local().id).collect();
        if peers.is_empty() {
            let _ = responder.send(Ok(()));
            return;
        }

        let fanout = BroadcastFanout::new(len, responder);
        let bytes = encode_for_link(&message);
        for peer in peers {
            let report = DeliveryReport::Part(fanout.part());
            let copy = OutboundMessage::new(MessageKind::Broadcast, bytes.clone().into(), report);
            self.send_copy(&peer.id, copy);
        }
        self.state.borrow_mut().large.push(LargeBroadcast { name, fanout: Arc::downgrade(&fanout) });
    }

    fn large_in_flight(&self) -> Vec<Arc<BroadcastFanout>> {
        self.state.borrow().large.iter().filter_map(|broadcast| broadcast.fanout.upgrade()).collect()
    }

    /// Queues one member's copy of a broadcast on the link to that member, or reports why that failed.
    fn send_copy(&self, to: &NodeId, copy: OutboundMessage) {
        let node = &self.node;
        let result = match node.messaging.link_to(to) {
            Ok(link) => link.send(&node.core, Lane::Bulk, copy),
            Err(error) => Err((error, copy.report)),
        };

        if let Err((error, report)) = result {
            let reason = losses::not_queued(&node.core, to, &error);
            report.end(Err(reason));
        }
    }
}

/// Returns whether the limits allow another large broadcast of `len` bytes. A single broadcast is always allowed.
fn has_room(in_flight: &[Arc<BroadcastFanout>], len: usize, max_bytes: usize) -> bool {
    if in_flight.is_empty() {
        return true;
    }
    let bytes_in_flight: usize = in_flight.iter().map(|fanout| fanout.len).sum();
    in_flight.len() < MAX_LARGE_BROADCASTS && bytes_in_flight + len <= max_bytes
}
