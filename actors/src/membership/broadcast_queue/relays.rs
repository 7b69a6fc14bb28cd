//! Relayed broadcasts. The rules are in [`memberlist_protocol::gossip::relay`].
//!
//! All members are ordered in a ring. A node sends a broadcast immediately to a few members, and makes each of them
//! responsible for one *segment* of that ring. These members relay the broadcast further in the same way.
//!
//! To repair losses, nodes also *announce* the IDs of the broadcasts that they have received. A node that lacks an
//! announced broadcast requests it.

use std::sync::Arc;

use memberlist_protocol::gossip::Ticket;
use memberlist_protocol::gossip::relay::Surroundings;
use memberlist_protocol::membership::{Member, NodeId};
use memberlist_protocol::wire::message::{Message, UserBroadcast};
use memberlist_protocol::wire::native::RELAY_OVERHEAD;
use memberlist_protocol::wire::relay::BroadcastId;
use rand::rngs::Xoshiro256PlusPlus;

use super::{BODY_OVERHEAD, BroadcastQueue};
use crate::context::actor_messages::RelayHeader;
use crate::context::queued_broadcast::QueuedBroadcast;
use crate::metrics::increment;
use crate::runtime::now;

/// The sequence number of a relay message that is sent in response to this node's own request for a missing broadcast.
const REQUESTED_SEQ: u32 = 0;

impl BroadcastQueue {
    /// Returns whether a broadcast can be relayed. Relays must be enabled, and the broadcast must
    /// fit into one packet.
    pub(super) fn can_relay(&self, broadcast: &UserBroadcast) -> bool {
        let node = &self.node;
        if !node.relays.borrow_mut().are_on(&node.core.view(), &node.core.config) {
            return false;
        }

        let max_size = node.local.gossip.borrow().max_len().saturating_sub(RELAY_OVERHEAD);
        let message = Message::User(broadcast.clone());
        node.core.config.wire.encoded(&message, max_size).is_ok()
    }

    /// Counts a broadcast against this node's rate limit for relaying. Returns false if the limit has been reached.
    pub(super) fn take_relay_token(&self) -> bool {
        let has_token = self.node.relays.borrow_mut().has_room(now());
        if !has_token {
            increment(&self.node.core.counters.broadcasts_held_back);
        }
        has_token
    }

    /// Starts relaying a broadcast that this node created.
    pub(super) fn relay_own(
        &self,
        name: Option<Arc<str>>,
        broadcast: UserBroadcast,
        queued: QueuedBroadcast,
    ) {
        let id = BroadcastId::of(&broadcast);
        self.keep_for_streams(name, broadcast);
        self.claim_segment(&id);
        self.node.relays.borrow_mut().begin(id.clone(), queued);
        self.announce(id);
    }

    /// Handles a relayed broadcast from a peer, and relays it to the segment of the ring that `header` specifies.
    /// `is_new` is false if this node has received the broadcast before. A duplicate is still acknowledged, and is
    /// relayed if this node has no segment for that broadcast yet.
    pub(super) fn on_relay(&self, broadcast: UserBroadcast, header: RelayHeader, is_new: bool) {
        let node = &self.node;
        let id = BroadcastId::of(&broadcast);
        node.relays.borrow_mut().acknowledge(header.seq, header.sender);

        // Decide between relaying and gossip. The rate limit applies only if the segment has members to relay to.
        let can_relay = self.can_relay(&broadcast);
        let has_recipients = can_relay && node.relays.borrow().has_members(header.segment);
        let is_relayed = if has_recipients { self.take_relay_token() } else { can_relay };

        // A requested broadcast has arrived outside the relay tree, so it makes this node responsible for no segment.
        let was_requested = header.seq == REQUESTED_SEQ;
        if is_new {
            if is_relayed && was_requested {
                self.expect_relay(id.clone());
            }
            self.store_and_announce(broadcast, is_relayed);
        }

        if !is_relayed || was_requested {
            return;
        }

        // Queue the broadcast for the members of the segment. `send_relays` sends it at the end of the turn.
        let is_first_segment = self.claim_segment(&id);
        if is_first_segment && has_recipients {
            increment(&node.core.counters.broadcasts_relayed);
            node.relays.borrow_mut().look_after(header.segment, id);
        }
    }

    /// Spreads a broadcast to other members after this node received it over a stream. The node that created
    /// the broadcast may be unable to reach any member by datagram, so this node spreads the broadcast on its
    /// behalf.
    pub(super) fn adopt(&self, broadcast: UserBroadcast) {
        let id = BroadcastId::of(&broadcast);
        let is_relayed = self.can_relay(&broadcast);
        if is_relayed {
            self.expect_relay(id);
        }
        self.store_and_announce(broadcast, is_relayed);
    }

    /// Makes this node responsible for relaying the broadcast `id`. Returns false if it already is, or if the
    /// broadcast is not stored. A node accepts only one segment per broadcast, so that duplicates do not multiply.
    fn claim_segment(&self, id: &BroadcastId) -> bool {
        self.state.borrow_mut().stream_fallback.take_on(id)
    }

    /// Records a broadcast that has arrived outside the relay tree. If no relay message for it follows soon, this
    /// node relays the broadcast itself.
    fn expect_relay(&self, id: BroadcastId) {
        let rng = &mut *self.node.local.rng.borrow_mut();
        self.node.relays.borrow_mut().adopt(id, now(), rng);
    }

    /// Stores a received broadcast and announces its ID to peers.
    ///
    /// If `is_relayed` is false, the broadcast is also queued for gossip. A broadcast is not relayed if relays
    /// are disabled, or if this node has reached its relay rate limit.
    fn store_and_announce(&self, broadcast: UserBroadcast, is_relayed: bool) {
        let id = BroadcastId::of(&broadcast);
        if is_relayed {
            self.keep_for_streams(None, broadcast);
        } else {
            self.forward(broadcast);
        }

        // A few random members get an announcement of their own, and many more get a piggybacked one.
        self.node.relays.borrow_mut().tell(id.clone(), now());
        self.announce(id);
    }

    /// Announces a broadcast by piggybacking its ID on outgoing packets. Does nothing if relays are disabled.
    fn announce(&self, id: BroadcastId) {
        let node = &self.node;
        let view = node.core.view();
        if node.relays.borrow_mut().are_on(&view, &node.core.config) {
            node.local.gossip.borrow_mut().announce(&view.local().id, id);
        }
    }

    /// Records that a member has announced broadcasts that this node has not received.
    pub(super) fn note_missing(&self, announcer: &NodeId, ids: Vec<BroadcastId>) {
        let mut relays = self.node.relays.borrow_mut();
        for id in ids {
            relays.missing.note(id, announcer, now());
        }
    }

    /// Responds to a member's request for missing broadcasts.
    pub(super) fn resend_missing(&self, requester: &Member, ids: Vec<BroadcastId>) {
        let max_size = self.max_body_size();
        self.with_surroundings(|surroundings| {
            self.node.relays.borrow_mut().answer(requester, ids, max_size, surroundings);
        });
    }

    /// Sends the relay traffic that was queued while the actor processed its inbox: relayed broadcasts,
    /// acknowledgements, announcements and requests for missing broadcasts.
    pub(super) fn send_relays(&self) {
        let node = &self.node;
        let max_size = self.max_body_size();
        let is_received = |id: &BroadcastId| node.seen_broadcasts.has(&node.core, id);
        let report_outcome = |queued, outcome| {
            let ticket = Ticket::User(Some(queued));
            QueuedBroadcast::sent(&node.core.counters, ticket, outcome);
        };
        let send_packet = |addr, run, body: &[u8]| node.local.send(addr, run, body, None);
        self.with_surroundings(|surroundings| {
            node.relays.borrow_mut().send(max_size, surroundings, is_received, report_outcome, send_packet);
        });

        let own_unacknowledged_count = node.relays.borrow().own();
        node.local.gossip.borrow_mut().set_relayed(own_unacknowledged_count);
    }

    fn max_body_size(&self) -> usize {
        self.node.local.gossip.borrow().max_len() + BODY_OVERHEAD
    }

    /// Calls `operation` with the parts of the node's state that the relay rules need.
    fn with_surroundings(&self, operation: impl FnOnce(&mut Surroundings<'_, Xoshiro256PlusPlus>)) {
        let node = &self.node;
        operation(&mut Surroundings {
            view: &node.core.view(),
            config: &node.core.config,
            recent: &self.state.borrow().stream_fallback,
            now: now(),
            rng: &mut node.local.rng.borrow_mut(),
            rtt: &|id| node.detector.borrow().members().get(id),
        });
    }
}
