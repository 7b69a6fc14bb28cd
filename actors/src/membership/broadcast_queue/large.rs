//! Broadcasts that are too large for gossip, and are sent over the link to each member instead. A link is the
//! reliable channel to one peer.

use std::sync::{Arc, Weak};

use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::link::Lane;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::message::UserBroadcast;

use super::BroadcastQueue;
use crate::context::actor_messages::Reservation;
use crate::context::queued_broadcast::QueuedBroadcast;
use crate::messaging::broadcasts::encode_for_link;
use crate::messaging::send_queues::delivery::{BroadcastFanout, DeliveryReport};
use crate::messaging::send_queues::{MessageKind, OutboundMessage, WhenFull, losses};
use crate::public_types::NotSent;
use crate::runtime::{ResponseSender, now};

/// The named large broadcasts that may still be in flight. Each fanout is dropped when its last copy has an outcome.
pub(super) type NamedBroadcasts = SortedMap<Arc<str>, Weak<BroadcastFanout>>;

impl BroadcastQueue {
    /// Cancels the in-flight large broadcasts that a newer broadcast replaces. A broadcast is replaced if its
    /// name equals `name` or appears in `replaces`.
    pub(super) fn invalidate_large(&self, name: Option<&str>, replaces: &[String]) {
        let mut has_cancelled_any = false;
        for name in name.into_iter().chain(replaces.iter().map(String::as_str)) {
            let replaced = self.state.borrow_mut().large.remove(name);
            if let Some(fanout) = replaced.as_ref().and_then(Weak::upgrade) {
                fanout.invalidate();
                has_cancelled_any = true;
            }
        }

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
        reserved: Option<Reservation>,
        responder: ResponseSender<Result<(), NotSent>>,
    ) {
        let node = &self.node;
        self.invalidate_large(name.as_deref(), replaces);
        node.local.gossip.borrow_mut().invalidate(name.as_deref(), replaces, QueuedBroadcast::ended);

        let view = node.core.view();
        let peers: Vec<_> = view.alive().filter(|member| member.id != view.local().id).collect();
        if peers.is_empty() {
            let _ = responder.send(Ok(()));
            return;
        }

        let fanout = BroadcastFanout::new(reserved, responder);
        let bytes = encode_for_link(&message);
        for peer in peers {
            let report = DeliveryReport::Part(fanout.part());
            let mut copy = OutboundMessage::new(MessageKind::Broadcast, bytes.clone().into(), report);
            copy.when_full = WhenFull::AlwaysOverflow;
            self.send_copy(&peer.id, copy);
        }

        let Some(name) = name else { return };
        let named = &mut self.state.borrow_mut().large;
        // Removing the finished broadcasts only at these sizes keeps the average cost low.
        if named.len().is_power_of_two() {
            named.retain(|_, fanout| fanout.strong_count() > 0);
        }
        named.insert(name, Arc::downgrade(&fanout));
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
