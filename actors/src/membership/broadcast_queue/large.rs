//! Broadcasts that are too large for gossip, and are sent over the link to each member instead.

use std::sync::Arc;

use memberlist_protocol::link::Lane;
use memberlist_protocol::wire::message::UserBroadcast;

use super::BroadcastQueue;
use crate::context::delivery::{BroadcastFanout, DeliveryReport, QueuedBroadcast};
use crate::messaging::broadcasts::addressed;
use crate::messaging::send_queues::{MessageKind, OutboundMessage, losses};
use crate::metrics::DropReason;
use crate::public_types::{Cause, NotSent};
use crate::runtime::{Reply, now};

/// Maximum number of large broadcasts in flight.
const MAX_LARGE_BROADCASTS: usize = 256;

impl BroadcastQueue {
    /// Cancels the in-flight large broadcasts that a newer broadcast replaces. A broadcast is replaced if its
    /// name equals `name` or appears in `replaces`.
    pub(super) fn invalidate_large(&self, name: Option<&str>, replaces: &[String]) {
        let mut has_replaced = false;
        self.state.borrow_mut().large.retain(|(known, fanout)| {
            let Some(fanout) = fanout.upgrade() else { return false };
            let is_old = known.as_deref().is_some_and(|known| {
                name == Some(known) || replaces.iter().any(|replaced| replaced == known)
            });
            if is_old {
                fanout.invalidate();
                has_replaced = true;
            }
            !is_old
        });
        if has_replaced {
            self.node.messaging.links.all().iter().for_each(|link| link.purge(&self.node.core, now()));
        }
    }

    /// Sends a large broadcast to every other live member, using the link to each member.
    pub(super) fn fan_out(
        &self,
        name: Option<Arc<str>>,
        replaces: &[String],
        message: UserBroadcast,
        spread: Reply<Result<(), NotSent>>,
    ) {
        let (node, len) = (&self.node, message.bytes.len());
        // Invalidate first, because the replaced broadcasts free capacity for this broadcast.
        self.invalidate_large(name.as_deref(), replaces);
        node.local.gossip.borrow_mut().invalidate(name.as_deref(), replaces, QueuedBroadcast::ended);
        let waiting: Vec<_> =
            self.state.borrow().large.iter().filter_map(|(_, fanout)| fanout.upgrade()).collect();
        let bytes: usize = waiting.iter().map(|fanout| fanout.len).sum();
        let room = waiting.is_empty() || bytes + len <= node.core.config.peer_queue_bytes;
        if waiting.len() >= MAX_LARGE_BROADCASTS || !room {
            node.core.counters.drop(DropReason::NoRoom);
            let _ = spread.send(Err(NotSent::Never(Cause::Busy)));
            return;
        }
        let view = node.core.view.borrow().clone();
        let others: Vec<_> = view.alive().filter(|member| member.id != view.local().id).collect();
        if others.is_empty() {
            let _ = spread.send(Ok(()));
            return;
        }
        let fanout = BroadcastFanout::new(len, spread);
        let bytes = addressed(&message);
        for member in others {
            let (bytes, report) = (bytes.clone(), DeliveryReport::Part(fanout.part()));
            let outbound = OutboundMessage::new(MessageKind::Broadcast, bytes.into(), report);
            let sent = match node.messaging.link_to(&member.id) {
                Ok(link) => link.send(&node.core, Lane::Bulk, outbound),
                Err(error) => Err((error, outbound.report)),
            };
            if let Err((error, report)) = sent {
                report.end(Err(losses::not_queued(&node.core, &member.id, &error)));
            }
        }
        self.state.borrow_mut().large.push((name, Arc::downgrade(&fanout)));
    }
}
