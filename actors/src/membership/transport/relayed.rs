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
    pub(super) fn dispatch_relay(
        &self,
        message: RelayMessage,
        from: SocketAddr,
        by: u64,
    ) -> Result<(), ProbeDropReason> {
        let node = &self.node;
        match message {
            RelayMessage::Relay(Relay { seq, segment, broadcast: message }) => {
                node.core.counters.received_relay();
                let relay_header = Some(RelayHeader { seq, segment, sender: (from, by) });
                node.shared.push_update(ToDelegates::User { message, relay_header });
            }
            RelayMessage::IHave(BroadcastIds { from: announcer, mut ids }) => {
                self.verified_sender(&announcer, from, by)?;
                ids.retain(|id| !node.membership.seen_broadcasts.has(&node.core, id));
                if !ids.is_empty() {
                    node.shared.push_update(ToQueue::Missing(Box::new((announcer, ids))));
                }
            }
            RelayMessage::Graft(BroadcastIds { from: asker, ids }) => {
                let asker = self.verified_sender(&asker, from, by)?;
                node.shared.push_update(ToQueue::Graft(Box::new((asker, ids))));
            }
        }
        Ok(())
    }

    /// Returns the member with the ID `claimed` if the packet verifiably came from that member. The member
    /// need not be alive. A packet is verified in either of these cases:
    ///
    /// - That member's instance encrypted the packet.
    /// - The packet came from one of the member's known addresses.
    fn verified_sender(
        &self,
        claimed: &NodeId,
        from: SocketAddr,
        by: u64,
    ) -> Result<Arc<Member>, ProbeDropReason> {
        let node = &self.node;
        let member =
            node.core.view.borrow().get(claimed.name()).filter(|member| member.id == *claimed).cloned();
        let speaks = |member: &Arc<Member>| {
            by == claimed.run() || node.local_messaging.senders.is_known_address(member, from.ip())
        };
        member.filter(speaks).ok_or(ProbeDropReason::UnknownAsker)
    }
}
