//! Divides the space in a packet among membership updates, this node's broadcasts and forwarded broadcasts.

use std::num::NonZeroU32;
use std::time::Instant;

use super::{MembershipUpdate, TICK, Ticket};
use crate::config::Config;
use crate::gossip::queue::{BroadcastBody, BroadcastOrigin, BroadcastOutcome, BroadcastQueue};
use crate::wire::packet::packing::{PART_OVERHEAD, Packer};

/// Application broadcasts are guaranteed `1 / SHARE_DIVISOR` of the space in a packet. Broadcasts that are
/// forwarded for peers are in turn guaranteed `1 / SHARE_DIVISOR` of the space for application broadcasts.
const SHARE_DIVISOR: usize = 4;

#[derive(Debug)]
pub(super) struct GossipQueues<T> {
    /// Membership updates, keyed by a hash of the member's ID. Each entry also stores the time at which it
    /// was queued, in ticks after `since`.
    ///
    /// With 1,000 queued updates, the probability of a hash collision is about 1 in 10,000. A collision
    /// affects only this node, because each node has its own hash key.
    pub(super) updates: BroadcastQueue<u32, NonZeroU32, MembershipUpdate>,
    /// Time at which the update queue last became non-empty.
    pub(super) since: Instant,
    pub(super) users: BroadcastQueue<Option<T>>,
    /// Starvation counters for membership updates, this node's broadcasts and forwarded broadcasts, in that
    /// order. Each counter records how many consecutive packets had no space for the first entry of its
    /// queue.
    shares: [FairShare; 3],
}

/// Prevents starvation of one kind of broadcast.
///
/// The entry at the head of a queue may be larger than that queue's share of a packet. Such an entry would
/// never fit while the other queues are busy. Once the entry has been skipped in several consecutive packets,
/// space is reserved for it.
#[derive(Debug)]
struct FairShare {
    source: BroadcastOrigin,
    first: Option<(u32, usize, u64)>,
    skipped: usize,
}

impl<T> GossipQueues<T> {
    /// Creates empty queues for entries of at most `max_len` bytes.
    pub(super) fn new(config: &Config, max_len: usize, now: Instant) -> Self {
        Self {
            updates: BroadcastQueue::new(config.max_broadcasts, config.max_broadcast_bytes, max_len),
            since: now,
            users: BroadcastQueue::new(config.max_user_broadcasts, config.max_user_broadcast_bytes, max_len),
            shares: [BroadcastOrigin::Own, BroadcastOrigin::Own, BroadcastOrigin::Forwarded]
                .map(FairShare::new),
        }
    }

    /// Fills a packet with forwarded broadcasts, then this node's broadcasts, then membership updates. Each
    /// category gets its guaranteed share of the packet, plus any space that the other categories do not
    /// need. If the first entry of a queue has repeatedly been left out of packets, extra space is reserved
    /// for that entry.
    pub(super) fn fill(
        &mut self,
        packer: &mut Packer<'_>,
        limit: u32,
        ended: &mut dyn FnMut(Ticket<T>, BroadcastOutcome),
    ) {
        let Self { updates, since, users, shares: [updates_share, own, forwarded] } = self;
        let room = packer.room();
        let [updates_due, own_due, forwarded_due] =
            [updates_share.due(updates, room), own.due(users, room), forwarded.due(users, room)];
        if !users.is_empty() {
            let user_room = share(room, updates.room(BroadcastOrigin::Own), own_due.max(forwarded_due))
                .min(room - updates_due);
            let forwarded_room = share(user_room, users.room(BroadcastOrigin::Own), forwarded_due);
            let forwarded_room = forwarded_room.min(user_room.saturating_sub(own_due));
            for (source, spare) in [
                (BroadcastOrigin::Forwarded, room - forwarded_room),
                (BroadcastOrigin::Own, room - user_room),
            ] {
                users.fill(packer, source, spare, limit, |ticket, end| ended(Ticket::User(ticket), end));
            }
        }
        updates.fill(packer, BroadcastOrigin::Own, 0, limit, |queued, end| {
            ended(Ticket::News(*since + TICK * queued), end);
        });
        updates_share.note(updates);
        own.note(users);
        forwarded.note(users);
    }
}

impl FairShare {
    fn new(source: BroadcastOrigin) -> Self {
        Self { source, first: None, skipped: 0 }
    }

    /// Returns the number of bytes to reserve for the entry at the head of `queue`. Returns zero if the entry
    /// has not been skipped repeatedly. Also returns zero if the entry does not fit into `room` bytes.
    fn due<T, K: Ord + Clone, B: BroadcastBody>(
        &mut self,
        queue: &BroadcastQueue<T, K, B>,
        room: usize,
    ) -> usize {
        self.first = queue.first(self.source);
        match self.first {
            Some((_, len, _)) if self.skipped + 1 >= SHARE_DIVISOR && len + PART_OVERHEAD <= room => {
                len + PART_OVERHEAD
            }
            _ => 0,
        }
    }

    /// Updates the count of consecutive packets that had no space for the entry at the head of `queue`.
    /// Called after each packet is filled. If a different entry moves to the head between two packets, it
    /// inherits the count.
    fn note<T, K: Ord + Clone, B: BroadcastBody>(&mut self, queue: &BroadcastQueue<T, K, B>) {
        let stays = self.first.is_some() && queue.first(self.source) == self.first;
        self.skipped = if stays { self.skipped + 1 } else { 0 };
    }
}

/// Returns how many of the `room` available bytes in a packet one broadcast queue may use.
///
/// The competing queues need `others` bytes, and this queue gets the remainder. However, this queue always
/// gets at least its guaranteed share. It also gets at least the `due` bytes that are reserved for its first
/// entry.
fn share(room: usize, others: usize, due: usize) -> usize {
    room.saturating_sub(others).max(room / SHARE_DIVISOR).max(due)
}
