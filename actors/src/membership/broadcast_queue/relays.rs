//! Relayed broadcasts. A broadcast is sent immediately to a few members, which relay it further. The rules
//! are in [`memberlist_protocol::gossip::relay`].

use std::sync::Arc;

use memberlist_protocol::gossip::Ticket;
use memberlist_protocol::gossip::relay::Surroundings;
use memberlist_protocol::membership::Member;
use memberlist_protocol::wire::message::{Message, UserBroadcast};
use memberlist_protocol::wire::native::RELAY_OVERHEAD;
use memberlist_protocol::wire::packet::packing::PART_OVERHEAD;
use memberlist_protocol::wire::relay::BroadcastId;

use super::BroadcastQueue;
use crate::context::actor_messages::RelayHeader;
use crate::context::delivery::QueuedBroadcast;
use crate::metrics::up;
use crate::runtime::now;

impl BroadcastQueue {
    /// Returns whether a broadcast that this node created should be relayed rather than gossiped.
    pub(super) fn relays(&self, message: &UserBroadcast) -> bool {
        self.can_relay(message) && self.has_room()
    }

    /// Returns whether a broadcast can be relayed. All members must support relaying, and the broadcast must
    /// fit into one packet.
    fn can_relay(&self, message: &UserBroadcast) -> bool {
        let (node, max) =
            (&self.node, self.node.local.gossip.borrow().max_len().saturating_sub(RELAY_OVERHEAD));
        node.relays.borrow_mut().are_on(&node.core.view(), &node.core.config)
            && node.core.config.wire.encoded(&Message::User(message.clone()), max).is_ok()
    }

    /// Returns whether this node can relay another broadcast without exceeding its per-second rate limit.
    fn has_room(&self) -> bool {
        let has_room = self.node.relays.borrow_mut().has_room(now());
        if !has_room {
            up(&self.node.core.counters.broadcasts_held_back);
        }
        has_room
    }

    /// Starts relaying a broadcast that this node created.
    pub(super) fn relay_own(&self, name: Option<Arc<str>>, message: UserBroadcast, waiting: QueuedBroadcast) {
        let id = BroadcastId::of(&message);
        self.keep_for_streams(name, message);
        self.state.borrow_mut().stream_fallback.take_on(&id);
        self.node.relays.borrow_mut().begin(id.clone(), waiting);
        self.announce(id);
    }

    /// Handles a relayed broadcast from a peer, and relays it to the next members. All members are ordered in
    /// a ring, and `relay_header` specifies the segment of that ring that this node must cover. `is_new` is
    /// false if this node has received the broadcast before.
    pub(super) fn on_relay(&self, broadcast: UserBroadcast, relay_header: RelayHeader, is_new: bool) {
        let (node, id, RelayHeader { seq, segment, sender }) =
            (&self.node, BroadcastId::of(&broadcast), relay_header);
        node.relays.borrow_mut().acknowledge(seq, sender);
        let can_relay = self.can_relay(&broadcast);
        let has_others = can_relay && node.relays.borrow().has_members(segment);
        let is_relayed = can_relay && (!has_others || self.has_room());
        if is_new {
            // Sequence number 0 means that this node requested the broadcast.
            if is_relayed && seq == 0 {
                node.relays.borrow_mut().adopt(id.clone(), now(), &mut *node.local.rng.borrow_mut());
            }
            self.store_and_announce(broadcast, is_relayed);
        }
        let takes_on = is_relayed && seq != 0 && self.state.borrow_mut().stream_fallback.take_on(&id);
        if takes_on && has_others {
            up(&node.core.counters.broadcasts_relayed);
            node.relays.borrow_mut().look_after(segment, id);
        }
    }

    /// Spreads a broadcast to other members after this node received it over a stream. The node that created
    /// the broadcast may be unable to reach any member by datagram, so this node spreads the broadcast on its
    /// behalf.
    pub(super) fn adopt(&self, broadcast: UserBroadcast) {
        let (node, id) = (&self.node, BroadcastId::of(&broadcast));
        let is_relayed = self.can_relay(&broadcast);
        if is_relayed {
            node.relays.borrow_mut().adopt(id, now(), &mut *node.local.rng.borrow_mut());
        }
        self.store_and_announce(broadcast, is_relayed);
    }

    /// Stores a received broadcast and announces its ID to peers.
    ///
    /// If `is_relayed` is false, the broadcast is also queued for gossip. A broadcast is not relayed if any
    /// member lacks relay support, or if this node has reached its relay rate limit.
    fn store_and_announce(&self, broadcast: UserBroadcast, is_relayed: bool) {
        let (node, id) = (&self.node, BroadcastId::of(&broadcast));
        if is_relayed {
            self.keep_for_streams(None, broadcast);
        } else {
            self.forward(broadcast);
        }
        node.relays.borrow_mut().tell(id.clone(), now());
        self.announce(id);
    }

    /// Announces a broadcast by piggybacking its ID on outgoing packets. Does so only if all members support
    /// announcements.
    fn announce(&self, id: BroadcastId) {
        let (node, view) = (&self.node, self.node.core.view());
        let mut gossip = node.local.gossip.borrow_mut();
        if node.relays.borrow_mut().are_on(&view, &node.core.config) {
            gossip.announce(&view.local().id, id);
        } else {
            gossip.forget_announcements();
        }
    }

    /// Answers a member's request for missing broadcasts.
    pub(super) fn on_graft(&self, asker: &Member, ids: Vec<BroadcastId>) {
        let size = self.packet_size();
        self.with_surroundings(|around| self.node.relays.borrow_mut().answer(asker, ids, size, around));
    }

    /// Sends the relay traffic that was queued while the actor processed its inbox: relayed broadcasts,
    /// acknowledgements, announcements and requests for missing broadcasts.
    pub(super) fn send_relays(&self) {
        let (node, size) = (&self.node, self.packet_size());
        self.with_surroundings(|around| {
            node.relays.borrow_mut().send(
                size,
                around,
                |id| node.seen_broadcasts.has(&node.core, id),
                |waiting, end| QueuedBroadcast::sent(&node.core.counters, Ticket::User(Some(waiting)), end),
                |to, run, body| node.local.send(to, run, body, None),
            );
        });
        node.local.gossip.borrow_mut().set_relayed(node.relays.borrow().own());
    }

    fn packet_size(&self) -> usize {
        self.node.local.gossip.borrow().max_len() + 1 + PART_OVERHEAD
    }

    fn with_surroundings(&self, relay: impl FnOnce(&mut Surroundings<'_, rand::rngs::Xoshiro256PlusPlus>)) {
        let node = &self.node;
        relay(&mut Surroundings {
            view: &node.core.view(),
            config: &node.core.config,
            recent: &self.state.borrow().stream_fallback,
            now: now(),
            rng: &mut node.local.rng.borrow_mut(),
            rtt: &|id| node.detector.borrow().members().get(id),
        });
    }
}
