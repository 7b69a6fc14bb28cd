//! Announcements tell peers which recent broadcasts this node has, so that a peer can request any that it
//! missed.
//!
//! The announcements in this module are piggybacked, so they need no extra packets. A few members miss both a
//! broadcast and the announcements that immediately follow it. Piggybacked announcements reach those members
//! later.

use std::collections::VecDeque;

use crate::membership::NodeId;
use crate::wire::native;
use crate::wire::packet::packing::{PART_OVERHEAD, Packer};
use crate::wire::relay::BroadcastId;

/// Number of packets in which each broadcast is announced. An idle node sends two packets per probe interval:
/// a ping and an ack. At that rate, the announcements continue for about as long as the broadcast is
/// [retained](super::stream_fallback::SPAN).
const TRANSMISSIONS: u8 = 8;

/// Maximum number of broadcast IDs that can be waiting to be announced. At the limit, the ID that has already
/// been announced most often is dropped.
const MAX_PENDING: usize = 1024;

/// Maximum number of broadcast IDs that are announced in one packet.
const MAX_IDS_PER_PACKET: usize = 64;

/// Announcements may reserve at most `1 / RESERVE_DIVISOR` of the free space in a packet.
const RESERVE_DIVISOR: usize = 8;

/// The broadcast IDs that are waiting to be announced, each with the number of times it is still to be sent.
#[derive(Debug, Default)]
pub(super) struct Announcements {
    /// The ID of the local node, which each announcement names as its sender.
    local_id: Option<NodeId>,
    /// The broadcast IDs to announce, each with its remaining number of transmissions. Newly added IDs come
    /// first, followed by the IDs that have waited longest.
    waiting: VecDeque<(BroadcastId, u8)>,
    /// Whether the current packet may reserve space for announcements. The value alternates.
    is_reserving: bool,
}

impl Announcements {
    /// Queues an announcement that this node, `local_id`, has the broadcast `id`.
    pub(super) fn add(&mut self, local_id: &NodeId, id: BroadcastId) {
        if self.local_id.as_ref() != Some(local_id) {
            self.local_id = Some(local_id.clone());
        }

        if self.waiting.len() == MAX_PENDING {
            self.drop_most_announced();
        }
        self.waiting.push_front((id, TRANSMISSIONS));
    }

    fn drop_most_announced(&mut self) {
        let remaining_counts = self.waiting.iter().map(|(_, remaining)| *remaining);
        let most_announced = remaining_counts.enumerate().min_by_key(|(_, remaining)| *remaining);
        if let Some((index, _)) = most_announced {
            self.waiting.remove(index);
        }
    }

    /// Reserves space for announcements before a packet is filled. Space is reserved only in every second
    /// packet, because some membership updates need a whole packet.
    pub(super) fn keep_room(&mut self, packer: &mut Packer<'_>) {
        self.is_reserving = !self.is_reserving;
        if !self.is_reserving {
            return;
        }

        let max_size = packer.room() / RESERVE_DIVISOR;
        if let Some((message, _)) = self.encode(max_size) {
            packer.keep_free(message.len() + PART_OVERHEAD);
        }
    }

    /// Releases the reserved space, and appends an announcement with as many pending broadcast IDs as fit
    /// into the packet.
    ///
    /// The announcement must be the last message in the packet. A peer that cannot decode it then still
    /// processes all the other messages.
    pub(super) fn fill(&mut self, packer: &mut Packer<'_>) {
        packer.keep_free(0);
        let max_size = packer.room().saturating_sub(PART_OVERHEAD);
        let Some((message, id_count)) = self.encode(max_size) else { return };
        if !packer.push_encoded(&message) {
            return;
        }

        // The announced IDs move to the back, so that the other IDs get their turn.
        for _ in 0..id_count {
            let Some((id, remaining)) = self.waiting.pop_front() else { return };
            if remaining > 1 {
                self.waiting.push_back((id, remaining - 1));
            }
        }
    }

    /// Encodes an announcement with as many pending broadcast IDs as fit into `max_size` bytes. Returns the
    /// message and the number of IDs in it, or `None` if the message would be empty.
    fn encode(&self, max_size: usize) -> Option<(Vec<u8>, usize)> {
        let local_id = self.local_id.as_ref()?;
        let ids: Vec<_> = self.waiting.iter().take(MAX_IDS_PER_PACKET).map(|(id, _)| id.clone()).collect();
        let (message, id_count) = native::encode_i_have(local_id, &ids, max_size);
        (id_count > 0).then_some((message, id_count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::packet::packing::PacketMessages;
    use crate::wire::relay::RelayMessage;

    fn id(number: u64) -> BroadcastId {
        BroadcastId { origin: NodeId::new("origin", 3), number }
    }

    impl Announcements {
        fn remaining_transmissions(&self) -> usize {
            self.waiting.iter().map(|(_, remaining)| usize::from(*remaining)).sum()
        }
    }

    /// Returns the broadcast numbers that are announced in a packet of `size` bytes.
    fn announced(announcements: &mut Announcements, size: usize) -> Vec<u64> {
        let mut buf = vec![0; size];
        let mut packer = Packer::body(&mut buf);
        announcements.fill(&mut packer);
        let Some(packet) = packer.written() else { return Vec::new() };
        let part = PacketMessages::of(packet).unwrap().next().unwrap().unwrap();
        match native::decode_relay(part).unwrap().unwrap() {
            RelayMessage::IHave(have) => have.ids.iter().map(|id| id.number).collect(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn new_ids_are_announced_first_then_the_longest_waiting() {
        let (mut announcements, own) = (Announcements::default(), NodeId::new("own", 1));
        assert_eq!(announced(&mut announcements, 1000), [0; 0]);
        for number in 0..5 {
            announcements.add(&own, id(number));
        }
        // This size fits three IDs.
        let size = 1 + PART_OVERHEAD + 1 + 12 + 15 + 8 + 2 * 9;
        assert_eq!(announced(&mut announcements, size), [4, 3, 2]);
        announcements.add(&own, id(5));
        assert_eq!(announced(&mut announcements, size), [5, 1, 0]);
        assert_eq!(announced(&mut announcements, 5), [0; 0], "the packet is too small");
        let times: usize = (0..100).map(|_| announced(&mut announcements, 1000).len()).sum();
        assert_eq!(times, 6 * (usize::from(TRANSMISSIONS) - 1));
    }

    #[test]
    fn announcements_have_room_in_every_second_packet() {
        let (mut announcements, own) = (Announcements::default(), NodeId::new("own", 1));
        for number in 0..50 {
            announcements.add(&own, id(number));
        }
        let counts = [(); 4].map(|()| {
            let mut buf = vec![0; 1200];
            let mut packer = Packer::body(&mut buf);
            announcements.keep_room(&mut packer);
            while packer.push_encoded(&[7; 8]) {}
            let before = packer.count();
            announcements.fill(&mut packer);
            (packer.count() - before, packer.len())
        });
        assert_eq!(counts.map(|(count, _)| count), [1, 0, 1, 0]);
        assert!(counts.iter().all(|(_, len)| (1180..=1200).contains(len)), "{counts:?}");
        assert!(
            50 * usize::from(TRANSMISSIONS) - announcements.remaining_transmissions() > 20,
            "each announcement carries several IDs"
        );
    }

    #[test]
    fn announcements_are_bounded() {
        let (mut announcements, own) = (Announcements::default(), NodeId::new("own", 1));
        for number in 0..2 * MAX_PENDING as u64 {
            announcements.add(&own, id(number));
        }
        assert_eq!(announcements.waiting.len(), MAX_PENDING);
        assert_eq!(announcements.waiting[0].0, id(2 * MAX_PENDING as u64 - 1));
    }
}
