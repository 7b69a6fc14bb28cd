//! Users' broadcasts: which ones this node has received, and whether one is sent in datagrams or
//! over streams.

use std::cell::RefCell;

use bytes::Bytes;
use memberlist_protocol::gossip::duplicates::{DuplicateFilter, OriginKind};
use memberlist_protocol::wire::message::UserBroadcast;
use memberlist_protocol::wire::message::{Message, PayloadAddress};
use memberlist_protocol::wire::native;
use memberlist_protocol::wire::relay::BroadcastId;
use std::sync::atomic::Ordering::Relaxed;

use crate::node_context::NodeShared;
use crate::runtime::Core;

/// The broadcasts that this node has received. Delegates records them, and Transport and
/// BroadcastQueue request none of them again.
#[derive(Default)]
pub(crate) struct SeenBroadcasts(RefCell<DuplicateFilter>);

impl SeenBroadcasts {
    /// Records a broadcast. Returns whether it is another node's and was not received before.
    pub(crate) fn is_new(&self, core: &Core, message: &UserBroadcast) -> bool {
        let view = core.view.borrow();
        let kind = match view.get(message.origin.name()) {
            Some(member) if member.id == message.origin => OriginKind::Member,
            _ => OriginKind::Stranger,
        };
        view.local().id != message.origin && self.0.borrow_mut().is_new(&message.origin, kind, message.id)
    }

    /// Whether a broadcast was received before, or is one of this node's own.
    pub(crate) fn has(&self, core: &Core, id: &BroadcastId) -> bool {
        id.origin.name() == core.view.borrow().local().name()
            || self.0.borrow().has_seen(&id.origin, id.number)
    }
}

/// Whether a broadcast goes in datagrams, as relays or by gossip: it is short, and fits into a
/// packet together with its header.
pub(crate) fn is_gossiped(node: &NodeShared, message: &UserBroadcast) -> bool {
    message.bytes.len() <= node.config.gossiped_broadcast_size
        && node.config.wire.encoded(&Message::User(message.clone()), node.max_broadcast.load(Relaxed)).is_ok()
}

/// The bytes of a broadcast over a link: its address, then the payload.
pub(crate) fn addressed(message: &UserBroadcast) -> Bytes {
    [&address(message)[..], &message.bytes].concat().into()
}

/// The address of a broadcast, which goes in front of its payload.
pub(crate) fn address(UserBroadcast { origin, id, kind, .. }: &UserBroadcast) -> Vec<u8> {
    native::encode_address(&PayloadAddress::Broadcast { origin: origin.clone(), id: *id, kind: kind.clone() })
}
