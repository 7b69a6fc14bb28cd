//! The receiving of relayed broadcasts and of their ids.

use std::net::SocketAddr;
use std::sync::Arc;

use memberlist_protocol::detector::probe::ProbeDropReason;
use memberlist_protocol::membership::{Member, NodeId};
use memberlist_protocol::wire::relay::{BroadcastIds, Relay, RelayMessage};

use super::Transport;
use crate::actor_messages::{Handover, ToDelegates, ToQueue};

impl Transport {
    /// Sends a message to the actor that handles it. Only members may say which broadcasts they
    /// have or lack: strangers could make this node send more than they do.
    pub(super) fn dispatch_relay(
        &self,
        message: RelayMessage,
        from: SocketAddr,
        by: u64,
    ) -> Result<(), ProbeDropReason> {
        let node = &self.node;
        match message {
            RelayMessage::Relay(Relay { seq, segment, broadcast: message }) => {
                node.counters.received_relay();
                let handover = Some(Handover { seq, segment, sender: (from, by) });
                node.news(ToDelegates::User { message, handover });
            }
            RelayMessage::IHave(BroadcastIds { from: teller, mut ids }) => {
                self.speaker(&teller, from, by)?;
                ids.retain(|id| !node.seen_broadcasts.has(node, id));
                if !ids.is_empty() {
                    node.news(ToQueue::Missing(Box::new((teller, ids))));
                }
            }
            RelayMessage::Graft(BroadcastIds { from: asker, ids }) => {
                let asker = self.speaker(&asker, from, by)?;
                node.news(ToQueue::Graft(Box::new((asker, ids))));
            }
        }
        Ok(())
    }

    /// The member that has sent a message, in whatever state, if that is proven: it encrypts as
    /// that instance, or sends from a known address of it.
    fn speaker(&self, claimed: &NodeId, from: SocketAddr, by: u64) -> Result<Arc<Member>, ProbeDropReason> {
        let node = &self.node;
        let member = node.view.borrow().get(claimed.name()).filter(|member| member.id == *claimed).cloned();
        let speaks = |member: &Arc<Member>| by == claimed.run() || node.senders.speaks_for(member, from.ip());
        member.filter(speaks).ok_or(ProbeDropReason::UnknownAsker)
    }
}
