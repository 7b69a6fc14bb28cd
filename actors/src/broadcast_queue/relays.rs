//! Relayed broadcasts: each goes at once to a few members, which relay it further. The rules are in
//! [`memberlist_protocol::gossip::relay`].

use std::sync::Arc;

use memberlist_protocol::gossip::Ticket;
use memberlist_protocol::gossip::relay::Surroundings;
use memberlist_protocol::membership::Member;
use memberlist_protocol::wire::message::{Message, UserBroadcast};
use memberlist_protocol::wire::native::RELAY_OVERHEAD;
use memberlist_protocol::wire::packet::packing::PART_OVERHEAD;
use memberlist_protocol::wire::relay::BroadcastId;

use super::QueueNode;
use super::{BroadcastQueue, stream_fallback};
use crate::actor_messages::Handover;
use crate::metrics::up;
use crate::runtime::now;
use crate::send_queues::delivery::QueuedBroadcast;

impl BroadcastQueue {
    /// Whether a broadcast of this node is to be relayed. If not, it goes by gossip.
    pub(super) fn relays(&self, message: &UserBroadcast) -> bool {
        self.takes_relay(message) && self.has_room()
    }

    /// Whether a broadcast can be relayed: all members understand that, and it fits into a packet.
    fn takes_relay(&self, message: &UserBroadcast) -> bool {
        let (node, max) = (&self.node, self.node.gossip.borrow().max_len().saturating_sub(RELAY_OVERHEAD));
        node.relays.borrow_mut().are_on(&node.view(), &node.config)
            && node.config.wire.encoded(&Message::User(message.clone()), max).is_ok()
    }

    /// Whether this node may relay one more broadcast in this second.
    fn has_room(&self) -> bool {
        let has_room = self.node.relays.borrow_mut().has_room(now());
        if !has_room {
            up(&self.node.counters.broadcasts_held_back);
        }
        has_room
    }

    /// Relays a broadcast of this node.
    pub(super) fn relay_own(&self, name: Option<Arc<str>>, message: UserBroadcast, waiting: QueuedBroadcast) {
        let id = BroadcastId::of(&message);
        stream_fallback::keep(&self.node, name, message);
        self.node.stream_fallback.borrow_mut().take_on(&id);
        self.node.relays.borrow_mut().begin(id.clone(), waiting);
        self.announce(id);
    }

    /// Relays a broadcast to the segment of the ring that came with it. `is_new`: it was not
    /// received before.
    pub(super) fn on_relay(&self, broadcast: UserBroadcast, handover: Handover, is_new: bool) {
        let (node, id, Handover { seq, segment, sender }) =
            (&self.node, BroadcastId::of(&broadcast), handover);
        node.relays.borrow_mut().acknowledge(seq, sender);
        let takes_relay = self.takes_relay(&broadcast);
        let has_others = takes_relay && node.relays.borrow().has_members(segment);
        let is_relayed = takes_relay && (!has_others || self.has_room());
        if is_new {
            // A broadcast without a number to acknowledge is one that this node has requested.
            if is_relayed && seq == 0 {
                node.relays.borrow_mut().adopt(id.clone(), now(), &mut *node.rng.borrow_mut());
            }
            self.take_in(broadcast, is_relayed);
        }
        let takes_on = is_relayed && seq != 0 && node.stream_fallback.borrow_mut().take_on(&id);
        if takes_on && has_others {
            up(&node.counters.broadcasts_relayed);
            node.relays.borrow_mut().look_after(segment, id);
        }
    }

    /// Spreads a broadcast that has come over a stream, since its origin may reach nobody by
    /// datagrams.
    pub(super) fn adopt(&self, broadcast: UserBroadcast) {
        let (node, id) = (&self.node, BroadcastId::of(&broadcast));
        let is_relayed = self.takes_relay(&broadcast);
        if is_relayed {
            node.relays.borrow_mut().adopt(id, now(), &mut *node.rng.borrow_mut());
        }
        self.take_in(broadcast, is_relayed);
    }

    /// Stores a received broadcast, and announces to others that this node has it. One that is not
    /// relayed is gossiped: some member does not understand relays, or there are too many
    /// broadcasts.
    fn take_in(&self, broadcast: UserBroadcast, is_relayed: bool) {
        let (node, id) = (&self.node, BroadcastId::of(&broadcast));
        if is_relayed {
            stream_fallback::keep(node, None, broadcast);
        } else {
            self.forward(broadcast);
        }
        node.relays.borrow_mut().tell(id.clone(), now());
        self.announce(id);
    }

    /// Announces a broadcast in packets that go anyway, if all members understand that.
    fn announce(&self, id: BroadcastId) {
        let (node, view) = (&self.node, self.node.view());
        let mut gossip = node.gossip.borrow_mut();
        if node.relays.borrow_mut().are_on(&view, &node.config) {
            gossip.announce(&view.local().id, id);
        } else {
            gossip.forget_announcements();
        }
    }

    /// Answers a member that lacks broadcasts.
    pub(super) fn on_graft(&self, asker: &Member, ids: Vec<BroadcastId>) {
        let size = self.packet_size();
        self.node.surrounded(|around| self.node.relays.borrow_mut().answer(asker, ids, size, around));
    }

    /// Sends the relays, acknowledgements, announcements and requests of this turn.
    pub(super) fn send_relays(&self) {
        let (node, size) = (&self.node, self.packet_size());
        node.surrounded(|around| {
            node.relays.borrow_mut().send(
                size,
                around,
                |id| node.seen_broadcasts.has(node, id),
                |waiting, end| QueuedBroadcast::sent(&node.counters, Ticket::User(Some(waiting)), end),
                |to, run, body| node.send(to, run, body, None),
            );
        });
        node.gossip.borrow_mut().set_relayed(node.relays.borrow().own());
    }

    fn packet_size(&self) -> usize {
        self.node.gossip.borrow().max_len() + 1 + PART_OVERHEAD
    }
}

impl QueueNode {
    fn surrounded(&self, relay: impl FnOnce(&mut Surroundings<'_, rand::rngs::Xoshiro256PlusPlus>)) {
        relay(&mut Surroundings {
            view: &self.view(),
            config: &self.config,
            recent: &self.stream_fallback.borrow(),
            now: now(),
            rng: &mut self.rng.borrow_mut(),
            rtt: &|id| self.detector.borrow().members().get(id),
        });
    }
}
