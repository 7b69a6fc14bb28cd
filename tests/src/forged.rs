//! Packets that no member has sent.

use bytes::Bytes;
use memberlist_protocol::membership::Evidence;
use memberlist_protocol::wire::message::{Message, Suspect};
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::packet::packing::Packer;

use crate::{World, addr};

/// A plaintext packet with one message, from a cluster with this label.
///
/// # Panics
///
/// If the message does not fit.
pub fn packet(label: &str, message: &Message) -> Bytes {
    let mut buf = [0; 1500];
    let mut packer = Packer::new(&Envelope::new(label).expect("a label"), &mut buf);
    assert!(packer.push(message));
    packer.finish().expect("a message")
}

impl World {
    /// Sends a node the suspicion that node `of` has failed, in the name of `by`, from an address
    /// without a member.
    ///
    /// # Panics
    ///
    /// If the network does not accept the packet.
    pub fn accuse(&self, to: usize, of: usize, by: &str) {
        let local = self.nodes[of].view().local().clone();
        let (id, incarnation, from) = (local.id.clone(), local.incarnation, by.into());
        let suspect = Suspect { id, incarnation, from, evidence: Evidence::Hearsay };
        let packet = packet("", &Message::Suspect(suspect));
        self.network.forge(&packet, addr(400), addr(to)).expect("there is room");
    }
}
