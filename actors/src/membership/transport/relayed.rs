//! Receives the messages of the broadcast relay protocol: relayed broadcasts, announcements of broadcast IDs,
//! and requests for missing broadcasts.

use std::net::SocketAddr;
use std::sync::Arc;

use memberlist_protocol::detector::probe::ProbeDropReason;
use memberlist_protocol::membership::{Member, NodeId};
use memberlist_protocol::wire::relay::{BroadcastIds, Relay, RelayMessage};

use super::Transport;
use crate::context::actor_messages::{RelayHeader, ToDelegates, ToQueue};

impl Transport {
    /// Sends a relay message to the responsible actor. Only members may announce or request broadcasts,
    /// because unknown senders could use these messages for amplification.
    ///
    /// `sender_run` is the instance number of the node that encrypted the packet, or [`NodeId::ANY_RUN`].
    pub(super) fn dispatch_relay(
        &self,
        message: RelayMessage,
        from: SocketAddr,
        sender_run: u64,
    ) -> Result<(), ProbeDropReason> {
        let node = &self.node;
        match message {
            RelayMessage::Relay(Relay { seq, segment, broadcast }) => {
                node.core.counters.received_relay();
                let header = RelayHeader { seq, segment, sender: (from, sender_run) };
                node.shared.push_update(ToDelegates::User { message: broadcast, relay_header: Some(header) });
            }
            // An announcement of the broadcasts that the sender has.
            RelayMessage::IHave(BroadcastIds { from: announcer, mut ids }) => {
                self.verified_sender(&announcer, from, sender_run)?;
                ids.retain(|id| !node.membership.seen_broadcasts.has(&node.core, id));
                if !ids.is_empty() {
                    node.shared.push_update(ToQueue::Missing(Box::new((announcer, ids))));
                }
            }
            // A request for the broadcasts that the sender lacks.
            RelayMessage::Graft(BroadcastIds { from: requester_id, ids }) => {
                let requester = self.verified_sender(&requester_id, from, sender_run)?;
                node.shared.push_update(ToQueue::Graft(Box::new((requester, ids))));
            }
        }
        Ok(())
    }

    /// Returns the member with the ID `claimed_id` if the packet verifiably came from that member. The member
    /// need not be alive. A packet is verified in either of these cases:
    ///
    /// - That member's instance encrypted the packet.
    /// - The packet came from one of the member's known addresses.
    fn verified_sender(
        &self,
        claimed_id: &NodeId,
        from: SocketAddr,
        sender_run: u64,
    ) -> Result<Arc<Member>, ProbeDropReason> {
        let node = &self.node;
        let member = match node.core.view.borrow().get(claimed_id.name()) {
            Some(member) if member.id == *claimed_id => member.clone(),
            _ => return Err(ProbeDropReason::UnknownAsker),
        };

        let is_verified = sender_run == claimed_id.run()
            || node.local_messaging.senders.is_known_address(&member, from.ip());
        if is_verified { Ok(member) } else { Err(ProbeDropReason::UnknownAsker) }
    }
}
