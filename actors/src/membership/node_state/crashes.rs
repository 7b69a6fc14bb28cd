//! Tells members about a crash directly. Gossip alone misses some member after about one crash in fifty, and
//! that member would take seconds to find out.

use memberlist_protocol::gossip::Piggyback;
use memberlist_protocol::membership::{Evidence, Name};
use memberlist_protocol::wire::message::Message;

use super::NodeState;

/// Maximum number of members that are told directly. In a larger cluster, they pass the news on by gossip.
const RECIPIENTS: usize = 128;

impl NodeState {
    /// Sends `message` to many members if it is this node's verdict on a crash that it was first to suspect.
    ///
    /// Without UDP, every node that has a stream to the member notices the crash itself, so nothing is sent.
    pub(super) fn announce_crash(&self, message: &Message, local: &Name) {
        let (node, Message::Dead(dead)) = (&self.node, message) else { return };
        let is_own = dead.evidence == Evidence::Refused && dead.from == *local && dead.by == *local;
        if !is_own || node.local.packet_streams.borrow().lacks_udp() {
            return;
        }
        let members = node.core.random_peers(RECIPIENTS, &mut node.local.rng.borrow_mut());
        for member in members {
            let message = std::slice::from_ref(message);
            node.local.send_messages(member.addr, member.id.run(), message, Piggyback::No, None);
        }
    }
}
