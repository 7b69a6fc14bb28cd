//! The amplification limit, which caps the bytes that a node sends in response to one datagram.
//!
//! A datagram can have a forged source address and can contain many requests. Without a limit, an attacker
//! could make a node send several times the received bytes to an arbitrary address.
//!
//! | request | sender | response |
//! |---|---|---|
//! | ping | anyone | a bare ack, while the responses total no more than the datagram's size |
//! | first ping in the datagram | a member at its known address | an ack with the payload and membership updates |
//! | indirect ping | anyone else | an immediate nack, charged to the same budget |
//! | first indirect ping in the datagram | a member at its known address | a ping, a nack and an ack, free of charge |
//! | further indirect pings | a member at its known address | a ping, a nack and an ack, while the budget lasts |
//!
//! Indirect pings from unknown senders are not relayed, because each would cost two or three packets,
//! including one to a third node. A member that this node does not know yet, or that sends from a different
//! address, can still use other helpers and a stream ping. The immediate nack tells such a member that the
//! path to this helper works, so its health score does not worsen.

use crate::detector::probe::ProbeDropReason;
use crate::gossip::Piggyback;
use crate::membership::NodeId;
use crate::wire::Wire;
use crate::wire::message::{Ack, IndirectPing, Message, Nack, Ping};
use crate::wire::packet::packing::PART_OVERHEAD;

/// Size of a buffer, in bytes, that is large enough for a ping in which both node names have the maximum
/// length.
const MAX_MESSAGE_LEN: usize = 1024;

/// Size of a packet's message count, in bytes.
const MESSAGE_COUNT_LEN: usize = 1;

/// Limits the total bytes that this node sends in response to one received datagram.
#[derive(Clone, Copy, Debug)]
#[doc(alias = "amplification limit")]
pub struct Allowance {
    wire: Wire,
    /// Number of bytes that may still be sent in response to the datagram.
    bytes_left: usize,
    /// Overhead in bytes of a packet that contains a single response.
    packet_overhead: usize,
    /// Whether an ack with the application payload and membership updates has already been sent for this
    /// datagram. Only one ack may include them.
    has_filled_packet: bool,
    /// Whether this node has already relayed an indirect ping from this datagram. Only the first indirect
    /// ping is exempt from the byte budget.
    has_relayed: bool,
}

impl Allowance {
    /// Creates the response budget for a received datagram of `len` bytes. `packet_overhead` is the overhead
    /// of each response, in bytes.
    pub fn new(len: usize, packet_overhead: usize) -> Self {
        let overhead = packet_overhead + MESSAGE_COUNT_LEN + PART_OVERHEAD;
        Self {
            wire: Wire::default(),
            bytes_left: len,
            packet_overhead: overhead,
            has_filled_packet: false,
            has_relayed: false,
        }
    }

    /// Sets the wire format of the responses.
    pub fn speaking(self, wire: Wire) -> Self {
        Self { wire, ..self }
    }

    /// Deducts the size of the ack for the ping `seq` from the response budget. Returns whether the ack may
    /// carry the application payload and membership updates.
    ///
    /// `is_member` is `true` if the ping came from a member at its known address.
    ///
    /// # Errors
    /// Returns [`ProbeDropReason::TooMuchAsked`] if the budget is exhausted. A member's first ping in a
    /// datagram is always acknowledged.
    pub fn ping(&mut self, seq: u32, is_member: bool) -> Result<Piggyback, ProbeDropReason> {
        let ack = Message::Ack(Ack::empty(seq));
        let ack_len = self.packet_len(&ack);
        let charge_result = self.charge(ack_len);

        // A member's first ack is sent even if it exceeds the budget. During a label change, the ack may have
        // a longer label than the ping.
        if is_member && !self.has_filled_packet {
            self.has_filled_packet = true;
            return Ok(Piggyback::Yes);
        }
        charge_result?;
        Ok(Piggyback::No)
    }

    /// Charges the response budget for the packets that this node sends to handle an indirect ping request.
    ///
    /// `is_member` is `true` if the request came from a member at its known address.
    ///
    /// # Errors
    /// Returns [`ProbeDropReason::TooMuchAsked`] if the budget is exhausted.
    pub fn indirect_ping(
        &mut self,
        request: &IndirectPing,
        local_id: &NodeId,
        is_member: bool,
    ) -> Result<(), ProbeDropReason> {
        let seq = request.seq;
        let nack_len = self.packet_len(&Message::Nack(Nack { seq }));
        if !is_member {
            return self.charge(nack_len);
        }

        // A member's first request is free.
        if !self.has_relayed {
            self.has_relayed = true;
            return Ok(());
        }

        // The sequence number of the relayed ping is not known yet, so assume the largest.
        let ping = Ping { seq: u32::MAX, target: request.target.clone(), from: local_id.clone() };
        let ping_len = self.packet_len(&Message::Ping(ping));
        let ack = Message::Ack(Ack::empty(seq));
        let ack_len = self.packet_len(&ack);
        self.charge(ping_len + nack_len + ack_len)
    }

    /// Returns the length of a packet that contains only `message`.
    fn packet_len(&self, message: &Message) -> usize {
        let mut buffer = [0; MAX_MESSAGE_LEN];
        let message_len = self.wire.encode(message, &mut buffer).unwrap_or(MAX_MESSAGE_LEN);
        self.packet_overhead + message_len
    }

    /// Deducts `bytes` from the budget. Leaves the budget unchanged if it is too small.
    fn charge(&mut self, bytes: usize) -> Result<(), ProbeDropReason> {
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(ProbeDropReason::TooMuchAsked)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::wire::packet::header::Envelope;
    use crate::wire::packet::packing::Packer;

    fn ping(seq: u32) -> Ping {
        Ping { seq, target: NodeId::new("n", 7), from: NodeId::new("x", 1) }
    }

    fn request(seq: u32) -> IndirectPing {
        let addr = SocketAddr::from(([10, 0, 0, 1], 7946));
        IndirectPing { seq, target: NodeId::new("m", 7), addr, from: NodeId::new("x", 1) }
    }

    /// Returns the length of the packet that contains `messages`.
    fn len(envelope: &Envelope, messages: &[Message]) -> usize {
        let mut buf = vec![0; 65_000];
        let mut packer = Packer::new(envelope, &mut buf);
        assert!(messages.iter().all(|message| packer.push(message)));
        packer.finish().unwrap().len()
    }

    /// Returns combinations of label, sequence number and request count, from small to large.
    fn cases() -> Vec<(Envelope, u32, usize)> {
        let mut cases = Vec::new();
        for label_len in [0, 1, 40, 255] {
            let envelope = Envelope::new(&"l".repeat(label_len)).unwrap();
            for seq in [1, 1000, u32::MAX] {
                for count in [1, 2, 3, 40, 255] {
                    cases.push((envelope.clone(), seq, count));
                }
            }
        }
        cases
    }

    #[test]
    fn responses_total_at_most_the_datagram_size() {
        for (envelope, seq, count) in cases() {
            let datagram = len(&envelope, &vec![Message::Ping(ping(seq)); count]);
            let mut allowance = Allowance::new(datagram, envelope.len());
            let answered = (0..count).filter(|_| allowance.ping(seq, false).is_ok()).count();
            let response = len(&envelope, &[Message::Ack(Ack::empty(seq))]);
            assert!((1..=datagram / response).contains(&answered), "{answered} of {count}");
            assert!(
                answered == count || (answered + 1) * response > datagram,
                "the budget allowed another ack"
            );

            let datagram = len(&envelope, &vec![Message::IndirectPing(request(seq)); count]);
            let mut allowance = Allowance::new(datagram, envelope.len());
            let own = NodeId::new("n", 7);
            let asked = (0..count).filter(|_| allowance.indirect_ping(&request(seq), &own, false).is_ok());
            let response = len(&envelope, &[Message::Nack(Nack { seq })]);
            assert!((1..=datagram / response).contains(&asked.count()));
        }
    }

    #[test]
    fn member_gets_payload_and_updates_once_per_datagram() {
        use Piggyback::{No, Yes};
        let mut allowance = Allowance::new(1000, 2);
        let responses = [false, true, true, false].map(|is_member| allowance.ping(1, is_member));
        assert_eq!(responses, [Ok(No), Ok(Yes), Ok(No), Ok(No)]);
    }

    #[test]
    fn indirect_pings_of_a_member_are_free_once_and_then_paid_for() {
        let envelope = Envelope::new(&"l".repeat(255)).unwrap();
        let own = NodeId::new("n", 7);
        let datagram = len(&envelope, &vec![Message::IndirectPing(request(1)); 200]);
        let mut allowance = Allowance::new(datagram, envelope.len());
        let responses: Vec<_> = (0..200).map(|_| allowance.indirect_ping(&request(1), &own, true)).collect();
        let one = len(&envelope, &[Message::Ping(ping(u32::MAX))])
            + len(&envelope, &[Message::Nack(Nack { seq: 1 })])
            + len(&envelope, &[Message::Ack(Ack::empty(1))]);
        let carried_out = responses.iter().filter(|response| response.is_ok()).count();
        assert_eq!(carried_out, 1 + datagram / one);
        assert_eq!(responses.last(), Some(&Err(ProbeDropReason::TooMuchAsked)));
    }
}
