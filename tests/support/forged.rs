//! Forged packets.

use bytes::Bytes;
use memberlist_protocol::membership::Evidence;
use memberlist_protocol::wire::message::{Message, Suspect};
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::packet::packing::Packer;

use crate::{World, addr};

/// Returns a plaintext packet with one message and the given cluster label.
///
/// # Panics
///
/// Panics if the message does not fit.
pub fn packet(label: &str, message: &Message) -> Bytes {
    let mut buf = [0; 1500];
    let mut packer = Packer::new(&Envelope::new(label).expect("invalid label"), &mut buf);
    assert!(packer.push(message));
    packer.finish().expect("the packet should contain a message")
}

impl World {
    /// Sends node `to` a forged suspicion about node `of`. The suspicion names `by` as its origin, and comes
    /// from an address that no member uses.
    ///
    /// # Panics
    ///
    /// Panics if the network does not accept the packet.
    pub fn accuse(&self, to: usize, of: usize, by: &str) {
        let local = self.nodes[of].view().local().clone();
        let suspect = Suspect {
            id: local.id.clone(),
            incarnation: local.incarnation,
            from: by.into(),
            evidence: Evidence::Hearsay,
        };
        let packet = packet("", &Message::Suspect(suspect));
        self.network.forge(&packet, addr(400), addr(to)).expect("the network rejected the packet");
    }
}
