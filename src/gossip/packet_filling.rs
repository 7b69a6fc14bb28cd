//! Divides the space in a packet among membership updates, this node's broadcasts and forwarded broadcasts.
//!
//! Each of the three categories has a guaranteed *share* of the packet, and may also use the space that the
//! other categories do not need. An entry that is larger than its category's share could wait forever, so it
//! eventually gets a *reserve*: enough bytes for that entry.

use std::num::NonZeroU32;
use std::time::Instant;

use super::{MembershipUpdate, TICK, Ticket};
use crate::config::Config;
use crate::gossip::queue::{BroadcastBody, BroadcastOrigin, BroadcastOutcome, BroadcastQueue};
use crate::wire::packet::packing::{PART_OVERHEAD, Packer};

/// Application broadcasts are guaranteed `1 / SHARE_DIVISOR` of the space in a packet. Broadcasts that are
/// forwarded for peers are in turn guaranteed `1 / SHARE_DIVISOR` of the space for application broadcasts.
const SHARE_DIVISOR: usize = 4;

/// The queues from which packets are filled. `T` identifies one of this node's application broadcasts.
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
    /// Application broadcasts, both this node's own and forwarded ones.
    pub(super) users: BroadcastQueue<Option<T>>,
    updates_share: FairShare,
    own_share: FairShare,
    forwarded_share: FairShare,
}

/// Prevents starvation of one kind of broadcast.
///
/// The entry at the head of a queue may be larger than that queue's share of a packet. Such an entry would
/// never fit while the other queues are busy. Once the entry has been skipped in several consecutive packets,
/// space is reserved for it.
#[derive(Debug)]
struct FairShare {
    source: BroadcastOrigin,
    /// The transmission count, length and number of the entry that was at the head of the queue before the
    /// current packet was filled. If they are the same afterwards, the packet has skipped that entry.
    first: Option<(u32, usize, u64)>,
    /// Number of consecutive packets that had no space for the entry at the head of the queue.
    skipped: usize,
}

impl<T> GossipQueues<T> {
    /// Creates empty queues for entries of at most `max_len` bytes.
    pub(super) fn new(config: &Config, max_len: usize, now: Instant) -> Self {
        Self {
            updates: BroadcastQueue::new(config.max_broadcasts, config.max_broadcast_bytes, max_len),
            since: now,
            users: BroadcastQueue::new(config.max_user_broadcasts, config.max_user_broadcast_bytes, max_len),
            // All membership updates are queued as `Own`, whichever node they came from.
            updates_share: FairShare::new(BroadcastOrigin::Own),
            own_share: FairShare::new(BroadcastOrigin::Own),
            forwarded_share: FairShare::new(BroadcastOrigin::Forwarded),
        }
    }

    /// Fills a packet with forwarded broadcasts, then this node's broadcasts, then membership updates. Calls
    /// `on_outcome` for each entry that has reached `max_transmissions` and leaves its queue.
    ///
    /// Each category is limited in advance to leave space for the later ones, which get whatever remains.
    pub(super) fn fill(
        &mut self,
        packer: &mut Packer<'_>,
        max_transmissions: u32,
        on_outcome: &mut dyn FnMut(Ticket<T>, BroadcastOutcome),
    ) {
        let Self { updates, since, users: broadcasts, updates_share, own_share, forwarded_share } = self;
        let room = packer.room();
        let updates_reserve = updates_share.begin_packet(updates, room);
        let own_reserve = own_share.begin_packet(broadcasts, room);
        let forwarded_reserve = forwarded_share.begin_packet(broadcasts, room);

        if !broadcasts.is_empty() {
            // Application broadcasts compete with membership updates for the whole packet.
            let updates_demand = updates.room(BroadcastOrigin::Own);
            let broadcasts_reserve = own_reserve.max(forwarded_reserve);
            // If both have a reserve, that of the updates takes precedence.
            let max_broadcasts_room = room - updates_reserve;
            let broadcasts_room =
                allowance(room, updates_demand, broadcasts_reserve).min(max_broadcasts_room);

            // In the same way, forwarded broadcasts compete with this node's broadcasts for that part.
            let own_demand = broadcasts.room(BroadcastOrigin::Own);
            let max_forwarded_room = broadcasts_room.saturating_sub(own_reserve);
            let forwarded_room =
                allowance(broadcasts_room, own_demand, forwarded_reserve).min(max_forwarded_room);

            // Both limits count from the same start, so this node's broadcasts also get the part that the
            // forwarded broadcasts leave unused.
            let limits =
                [(BroadcastOrigin::Forwarded, forwarded_room), (BroadcastOrigin::Own, broadcasts_room)];
            for (origin, limit) in limits {
                let keep_free = room - limit;
                broadcasts.fill(packer, origin, keep_free, max_transmissions, |ticket, outcome| {
                    on_outcome(Ticket::User(ticket), outcome);
                });
            }
        }

        // Membership updates may use all the remaining space.
        let keep_free = 0;
        updates.fill(packer, BroadcastOrigin::Own, keep_free, max_transmissions, |ticks, outcome| {
            let queued_at = *since + TICK * ticks;
            on_outcome(Ticket::News(queued_at), outcome);
        });

        updates_share.end_packet(updates);
        own_share.end_packet(broadcasts);
        forwarded_share.end_packet(broadcasts);
    }
}

impl FairShare {
    fn new(source: BroadcastOrigin) -> Self {
        Self { source, first: None, skipped: 0 }
    }

    /// Remembers the entry at the head of `queue`, and returns the number of bytes to reserve for it. Returns
    /// zero if the entry has not been skipped repeatedly, or if it does not fit into `room` bytes.
    fn begin_packet<T, K: Ord + Clone, B: BroadcastBody>(
        &mut self,
        queue: &BroadcastQueue<T, K, B>,
        room: usize,
    ) -> usize {
        self.first = queue.first(self.source);
        let Some((_, len, _)) = self.first else { return 0 };

        // A starved entry gets one packet in `SHARE_DIVISOR`. The `+ 1` counts the current packet.
        let is_starved = self.skipped + 1 >= SHARE_DIVISOR;
        let needed = len + PART_OVERHEAD;
        if is_starved && needed <= room { needed } else { 0 }
    }

    /// Records whether the packet that was just filled has skipped the entry at the head of `queue`. If a
    /// different entry moves to the head between two packets, it inherits the count of skips.
    fn end_packet<T, K: Ord + Clone, B: BroadcastBody>(&mut self, queue: &BroadcastQueue<T, K, B>) {
        let was_skipped = self.first.is_some() && queue.first(self.source) == self.first;
        self.skipped = if was_skipped { self.skipped + 1 } else { 0 };
    }
}

/// Returns how many of the `room` available bytes in a packet one category may use.
///
/// The category gets the bytes that its competitor does not need. However, it always gets at least its
/// guaranteed share, and at least the `reserve` for its first entry.
fn allowance(room: usize, competing_demand: usize, reserve: usize) -> usize {
    let unneeded = room.saturating_sub(competing_demand);
    let guaranteed_share = room / SHARE_DIVISOR;
    unneeded.max(guaranteed_share).max(reserve)
}
