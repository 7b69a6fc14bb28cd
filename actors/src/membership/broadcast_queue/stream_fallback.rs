//! The fallback for members that datagrams, and therefore gossip, do not reach. These members receive user
//! broadcasts over their links. The rules are in [`memberlist_protocol::gossip::stream_fallback`].

use std::sync::Arc;

use memberlist_protocol::link::Lane;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::message::UserBroadcast;
use memberlist_protocol::wire::relay::BroadcastId;

use super::BroadcastQueue;
use crate::messaging::broadcasts::encode_for_link;
use crate::messaging::send_queues::delivery::DeliveryReport;
use crate::messaging::send_queues::{MessageKind, OutboundMessage, losses};
use crate::public_types::SendError;
use crate::runtime::now;

impl BroadcastQueue {
    /// Records that datagrams do not reach `member`, and sends it the recent broadcasts over its link.
    pub(super) fn add_stream_only(&self, member: NodeId) {
        self.state.borrow_mut().stream_fallback.add_member(member, now());
        self.send_missing();
    }

    /// Keeps a copy of a gossiped or relayed broadcast, and sends it to the members that datagrams do not reach.
    pub(super) fn keep_for_streams(&self, name: Option<Arc<str>>, message: UserBroadcast) {
        let len = message.kind.len() + message.bytes.len();
        let id = BroadcastId::of(&message);
        self.state.borrow_mut().stream_fallback.keep(id, name, message, len, now());
        self.send_missing();
    }

    /// Sends the stored broadcasts over a stream to each member that gossip does not reach. A broadcast is not
    /// sent to the same member twice.
    fn send_missing(&self) {
        self.state.borrow_mut().stream_fallback.send_missing(now(), |member, message| {
            if message.origin == *member {
                return;
            }
            // A failure is only logged. The application is told the outcome of gossip, not of this fallback.
            if let Err(error) = self.send_over_link(member, message) {
                losses::not_queued(&self.node.core, member, &error);
            }
        });
    }

    fn send_over_link(&self, member: &NodeId, message: &UserBroadcast) -> Result<(), SendError> {
        let bytes = encode_for_link(message);
        let outbound = OutboundMessage::new(MessageKind::Broadcast, bytes.into(), DeliveryReport::Log);
        let link = self.node.messaging.link_to(member)?;
        link.send(&self.node.core, Lane::Bulk, outbound).map_err(|(error, _report)| error)
    }
}
