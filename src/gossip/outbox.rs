//! The outbox for relayed broadcasts. It groups the messages of one event loop iteration by destination peer,
//! so that messages for the same peer share packets.

use std::net::SocketAddr;

use crate::gossip::ring::Segment;
use crate::internal::SortedMap;
use crate::membership::NodeId;
use crate::wire::message::{Ack, Message, UserBroadcast};
use crate::wire::native;
use crate::wire::packet::packing::{PART_OVERHEAD, Packer};
use crate::wire::relay::BroadcastId;

/// The destination of a packet: a node's address and its instance ID, if known.
pub(super) type Receiver = (SocketAddr, u64);

/// The pending messages for one peer.
#[derive(Debug, Default)]
pub(super) struct Outgoing {
    /// Sequence numbers of the relay messages that were received from the peer and still need an ack.
    pub(super) acks: Vec<u32>,
    /// Relay messages to send to the peer. Each entry holds the message's sequence number, a ring segment and
    /// the broadcast ID. The peer should forward the broadcast to that segment.
    pub(super) relays: Vec<(u32, Segment, BroadcastId)>,
    /// Total size in bytes of the broadcasts that the peer has requested since the outbox was last drained.
    pub(super) answered: usize,
    /// Broadcasts to announce to the peer.
    pub(super) has: Vec<BroadcastId>,
    /// Broadcasts to request from the peer.
    pub(super) lacks: Vec<BroadcastId>,
}

/// The pending messages for all peers.
#[derive(Debug, Default)]
pub(super) struct Outbox(SortedMap<Receiver, Outgoing>);

impl Outbox {
    pub(super) fn to(&mut self, receiver: Receiver) -> &mut Outgoing {
        self.0.entry(receiver).or_default()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Drains the outbox into packet bodies of at most `size` bytes. `own` is the local node. `payload`
    /// returns the stored broadcast for a broadcast ID.
    pub(super) fn send<'a>(
        &mut self,
        own: &NodeId,
        size: usize,
        payload: impl Fn(&BroadcastId) -> Option<&'a UserBroadcast>,
        mut send: impl FnMut(Receiver, &[u8]),
    ) {
        let (mut buf, room) = (vec![0; size], size.saturating_sub(1 + PART_OVERHEAD));
        for (receiver, outgoing) in std::mem::take(&mut self.0) {
            let parts = outgoing.parts(own, room, &payload);
            let mut parts = parts.iter().filter(|part| part.len() <= room).peekable();
            while parts.peek().is_some() {
                let mut packer = Packer::body(&mut buf);
                while parts.next_if(|part| packer.push_encoded(part)).is_some() {}
                let Some(body) = packer.written() else { break };
                send(receiver, body);
            }
        }
    }
}

impl Outgoing {
    /// Encodes the pending messages for one peer, limiting each message to `room` bytes where possible.
    fn parts<'a>(
        &self,
        own: &NodeId,
        room: usize,
        payload: impl Fn(&BroadcastId) -> Option<&'a UserBroadcast>,
    ) -> Vec<Vec<u8>> {
        let acks = self
            .acks
            .iter()
            .filter_map(|seq| native::encoded(&Message::Ack(Ack::bare(*seq)), room).ok().map(Vec::from));
        let relays = self
            .relays
            .iter()
            .filter_map(|(seq, segment, id)| native::encode_relay(*seq, *segment, payload(id)?).ok());
        let mut parts: Vec<Vec<u8>> = acks.chain(relays).collect();
        for (mut ids, encode) in [
            (&self.has[..], native::encode_i_have as fn(&NodeId, &[BroadcastId], usize) -> _),
            (&self.lacks[..], native::encode_graft),
        ] {
            while !ids.is_empty() {
                let (bytes, count): (Vec<u8>, usize) = encode(own, ids, room);
                // Skip an ID whose names are too long for any packet.
                if count > 0 {
                    parts.push(bytes);
                }
                ids = &ids[count.max(1)..];
            }
        }
        parts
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
        let (own, to): (_, Receiver) = (NodeId::new("own", 1), ("127.0.0.1:1".parse().unwrap(), 5));
        let kept: Vec<_> = (0..10).map(broadcast).collect();
        let mut outbox = Outbox::default();
        let outgoing = outbox.to(to);
        outgoing.acks = vec![7, 8];
        let ids: Vec<_> = (0..11).map(|number| BroadcastId::of(&broadcast(number))).collect();
        outgoing.relays = ids.iter().map(|id| (9, Segment::only(3), id.clone())).collect();
        outgoing.has = (0..1000).map(|number| BroadcastId::of(&broadcast(number))).collect();
        outgoing.lacks = ids[..2].to_vec();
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
