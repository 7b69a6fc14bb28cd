//! The outbox for relayed broadcasts. It groups the messages of one event loop iteration by destination peer,
//! so that messages for the same peer share packets.

use std::iter::Peekable;
use std::net::SocketAddr;

use super::SINGLE_MESSAGE_OVERHEAD;
use crate::gossip::ring::Segment;
use crate::internal::SortedMap;
use crate::membership::{Member, NodeId};
use crate::wire::message::{Ack, Message, UserBroadcast};
use crate::wire::native;
use crate::wire::packet::packing::Packer;
use crate::wire::relay::BroadcastId;

/// The destination of a packet: a node's address and its instance ID, if known.
pub(super) type Destination = (SocketAddr, u64);

/// A relay message, which asks its receiver to forward the broadcast `id` to the members of `segment`.
#[derive(Debug)]
pub(super) struct PendingRelay {
    /// The sequence number, which the ack repeats.
    pub(super) seq: u32,
    pub(super) segment: Segment,
    pub(super) id: BroadcastId,
}

/// The pending messages for one peer.
#[derive(Debug, Default)]
pub(super) struct Outgoing {
    /// Sequence numbers of the relay messages that were received from the peer and still need an ack.
    pub(super) acks: Vec<u32>,
    /// Relay messages to send to the peer.
    pub(super) relays: Vec<PendingRelay>,
    /// Total size in bytes of the broadcasts that the peer has requested since the outbox was last drained.
    pub(super) answered_bytes: usize,
    /// Broadcasts to announce to the peer.
    pub(super) announcements: Vec<BroadcastId>,
    /// Broadcasts to request from the peer.
    pub(super) requests: Vec<BroadcastId>,
}

/// The pending messages for all peers.
#[derive(Debug, Default)]
pub(super) struct Outbox(SortedMap<Destination, Outgoing>);

impl Outbox {
    pub(super) fn for_destination(&mut self, destination: Destination) -> &mut Outgoing {
        self.0.entry(destination).or_default()
    }

    #[inline]
    pub(super) fn for_member(&mut self, member: &Member) -> &mut Outgoing {
        self.for_destination((member.addr, member.id.run()))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Drains the outbox into packet bodies of at most `max_body_size` bytes, and passes each body to
    /// `send_packet`. A message that is too large for a packet is dropped.
    pub(super) fn send<'a>(
        &mut self,
        local_id: &NodeId,
        max_body_size: usize,
        find_broadcast: impl Fn(&BroadcastId) -> Option<&'a UserBroadcast>,
        mut send_packet: impl FnMut(Destination, &[u8]),
    ) {
        let mut buffer = vec![0; max_body_size];
        let max_message_size = max_body_size.saturating_sub(SINGLE_MESSAGE_OVERHEAD);

        for (destination, outgoing) in std::mem::take(&mut self.0) {
            let messages = outgoing.encode(local_id, max_message_size, &find_broadcast);
            let mut unsent = messages.iter().filter(|message| message.len() <= max_message_size).peekable();
            while unsent.peek().is_some() {
                let mut packer = Packer::body(&mut buffer);
                fill_packet(&mut packer, &mut unsent);

                // An empty packet means that the next message will never fit.
                let Some(body) = packer.written() else { break };
                send_packet(destination, body);
            }
        }
    }
}

/// Moves messages from `unsent` into a packet. The first message that does not fit stays in `unsent`.
#[inline]
fn fill_packet<'a>(packer: &mut Packer<'_>, unsent: &mut Peekable<impl Iterator<Item = &'a Vec<u8>>>) {
    while let Some(message) = unsent.peek() {
        if !packer.push_encoded(message) {
            return;
        }
        unsent.next();
    }
}

impl Outgoing {
    /// Encodes the pending messages for one peer. Only a relay message can exceed `max_size` bytes.
    fn encode<'a>(
        &self,
        local_id: &NodeId,
        max_size: usize,
        find_broadcast: impl Fn(&BroadcastId) -> Option<&'a UserBroadcast>,
    ) -> Vec<Vec<u8>> {
        let mut messages = Vec::new();
        for seq in &self.acks {
            let ack = Message::Ack(Ack::empty(*seq));
            if let Ok(message) = native::encoded(&ack, max_size) {
                messages.push(Vec::from(message));
            }
        }

        for PendingRelay { seq, segment, id } in &self.relays {
            // The broadcast may have expired, or been replaced, since its relay was queued.
            let Some(broadcast) = find_broadcast(id) else { continue };
            if let Ok(message) = native::encode_relay(*seq, *segment, broadcast) {
                messages.push(message);
            }
        }

        // On the wire, an announcement is called IHAVE, and a request is called GRAFT.
        append_id_messages(&mut messages, &self.announcements, |ids| {
            native::encode_i_have(local_id, ids, max_size)
        });
        append_id_messages(&mut messages, &self.requests, |ids| {
            native::encode_graft(local_id, ids, max_size)
        });
        messages
    }
}

/// Appends as many messages as are needed to list all `ids`. `encode` returns a message with the first IDs of
/// a list, and the number of IDs that fitted into that message.
fn append_id_messages(
    messages: &mut Vec<Vec<u8>>,
    mut ids: &[BroadcastId],
    encode: impl Fn(&[BroadcastId]) -> (Vec<u8>, usize),
) {
    while !ids.is_empty() {
        let (message, id_count) = encode(ids);
        if id_count == 0 {
            // Skip an ID whose names are too long for any packet.
            ids = &ids[1..];
        } else {
            messages.push(message);
            ids = &ids[id_count..];
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::wire::packet::packing::PacketMessages;
    use crate::wire::relay::{BroadcastIds, RelayMessage};

    fn broadcast(number: u64) -> UserBroadcast {
        let bytes = Bytes::from(vec![7; 300]);
        UserBroadcast { origin: NodeId::new("a", 1), id: number, kind: "k".into(), bytes }
    }

    #[test]
    fn outbox_batches_messages_per_peer() {
        let own = NodeId::new("own", 1);
        let to: Destination = ("127.0.0.1:1".parse().unwrap(), 5);
        let kept: Vec<_> = (0..10).map(broadcast).collect();
        let mut outbox = Outbox::default();
        let outgoing = outbox.for_destination(to);
        outgoing.acks = vec![7, 8];
        let ids: Vec<_> = (0..11).map(|number| BroadcastId::of(&broadcast(number))).collect();
        outgoing.relays =
            ids.iter().map(|id| PendingRelay { seq: 9, segment: Segment::only(3), id: id.clone() }).collect();
        outgoing.announcements = (0..1000).map(|number| BroadcastId::of(&broadcast(number))).collect();
        outgoing.requests = ids[..2].to_vec();
        let (mut packets, mut relays, mut has) = (0, Vec::new(), Vec::new());
        let mut others = Vec::new();
        let payload = |id: &BroadcastId| kept.get(id.number as usize);
        outbox.send(&own, 1200, payload, |receiver, body| {
            assert!(receiver == to && body.len() <= 1200);
            packets += 1;
            for part in PacketMessages::of(body).unwrap().map(Result::unwrap) {
                match native::decode_relay(part).transpose().unwrap() {
                    Some(RelayMessage::Relay(relay)) => relays.push(relay.broadcast),
                    Some(RelayMessage::IHave(BroadcastIds { ids, .. })) => has.extend(ids),
                    Some(other) => others.push(format!("{other:?}")),
                    None => others.push(format!("{:?}", native::decode(part).unwrap())),
                }
            }
        });
        assert_eq!(relays, kept, "three relays fit into one packet");
        assert!(has.iter().map(|id| id.number).eq(0..1000));
        assert!(
            others.len() == 3 && others[0].contains("seq: 7") && others[2].contains("Graft"),
            "{others:?}"
        );
        assert!(packets <= 4 + 8 && outbox.is_empty(), "{packets}");
    }
}
