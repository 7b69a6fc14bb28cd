//! Detects duplicate user broadcasts, and decides whether a broadcast is sent in datagrams or over streams.

use std::cell::RefCell;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use memberlist_protocol::gossip::duplicates::{DuplicateFilter, OriginKind};
use memberlist_protocol::wire::message::{Message, PayloadAddress, UserBroadcast};
use memberlist_protocol::wire::native;
use memberlist_protocol::wire::relay::BroadcastId;

use crate::context::NodeShared;
use crate::runtime::Core;

/// The set of broadcasts that this node has received. The Delegates actor adds entries. The Transport and
/// BroadcastQueue actors consult the set to avoid requesting a broadcast that has already arrived.
#[derive(Default)]
pub(crate) struct SeenBroadcasts {
    filter: RefCell<DuplicateFilter>,
}

impl SeenBroadcasts {
    /// Records a broadcast. Returns true if it comes from another node and is not a duplicate.
    pub(crate) fn is_new(&self, core: &Core, message: &UserBroadcast) -> bool {
        let view = core.view.borrow();
        if view.local().id == message.origin {
            return false;
        }

        let origin_kind = match view.get(message.origin.name()) {
            Some(member) if member.id == message.origin => OriginKind::Member,
            _ => OriginKind::Stranger,
        };
        self.filter.borrow_mut().is_new(&message.origin, origin_kind, message.id)
    }

    /// Returns whether this node has already received the broadcast, or created the broadcast itself.
    pub(crate) fn has(&self, core: &Core, id: &BroadcastId) -> bool {
        let is_from_this_node = id.origin.name() == core.view.borrow().local().name();
        is_from_this_node || self.filter.borrow().has_seen(&id.origin, id.number)
    }
}

/// Returns whether a broadcast is small enough to be relayed or gossiped in datagrams. Its payload must not
/// exceed `gossiped_broadcast_size`, and the encoded message must fit into one packet.
pub(crate) fn is_gossiped(shared: &NodeShared, message: &UserBroadcast) -> bool {
    let config = &shared.core.config;
    if message.bytes.len() > config.gossiped_broadcast_size {
        return false;
    }

    let max_encoded_size = shared.max_broadcast.load(Relaxed);
    config.wire.encoded(&Message::User(message.clone()), max_encoded_size).is_ok()
}

/// Encodes a broadcast for sending over a link. The result is a header with the origin, ID and KIND, followed
/// by the payload.
pub(crate) fn encode_for_link(message: &UserBroadcast) -> Bytes {
    let header = encode_header(message);
    [header.as_slice(), &message.bytes].concat().into()
}

/// Encodes the header that precedes a broadcast's payload on a link. The header contains the origin, ID and
/// KIND.
pub(super) fn encode_header(UserBroadcast { origin, id, kind, .. }: &UserBroadcast) -> Vec<u8> {
    native::encode_address(&PayloadAddress::Broadcast { origin: origin.clone(), id: *id, kind: kind.clone() })
}
