//! Broadcasts this node's writes to a shared map, instead of sending them to each holder. Broadcasts are used if
//! the map has many holders.
//!
//! The first write is sent immediately, and subsequent writes are batched. The batching delay is one
//! millisecond for each member of the cluster, and at least 10 ms. For a large batch, the delay is
//! `gossip_interval`. If a broadcast is rejected, the node falls back to sending the writes to each holder
//! directly.
//!
//! With more than 32 other holders, a node learns of a new holder from that holder's announcement. Until the
//! announcement arrives, the node's `flush` does not wait for the new holder.

use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::sync::lww_map::Write;

use super::Pusher;
use crate::maps::job::Turn;
use crate::maps::wire::{Changes, MapChanges};
use crate::messaging::context::MessagingContext;
use crate::messaging::own_broadcasts::{Broadcast, BroadcastSent};
use crate::metrics::DropReason;
use crate::public_types::peer_message::{self, PeerMessage};
use crate::public_types::{Cause, NotSent};

/// Maximum number of broadcasts that are sent together in one batch (a round) of map writes.
const MAX_ROUND_BROADCASTS: usize = 16;

/// The number of writes after which a round ends early, because the node's thread looks up each of them.
const MAX_ROUND_WRITES: usize = 16_384;

const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(10);

/// The size of a [`MapChanges`] excluding its name and writes, in bytes.
const MAP_CHANGES_OVERHEAD: usize = 12;

#[derive(Default)]
pub(crate) struct Broadcasts {
    /// The maps that have writes to broadcast, keyed by `LocalMap::map_id`.
    queued_maps: SortedMap<u64, Weak<Pusher>>,
    /// The broadcasts of the last round, whose outcomes are checked before the next round.
    last_round: Vec<SentBroadcast>,
    next_round: Option<Instant>,
}

struct SentBroadcast {
    outcome: BroadcastSent,
    /// The maps whose writes the broadcast contains.
    maps: Vec<Weak<Pusher>>,
}

impl Broadcasts {
    /// Adds a map to the next broadcast round if it has new writes that must be broadcast. If the map needs no
    /// broadcasts, marks its writes as done.
    pub(crate) fn enqueue_if_needed(&mut self, pusher: &Rc<Pusher>) {
        let map = &pusher.map;
        let log_end = map.log_end();
        if pusher.broadcast_position.get() == log_end {
            return;
        }

        if map.holders.borrow().are_many() {
            self.queued_maps.insert(map.local.map_id, Rc::downgrade(pusher));
        } else {
            pusher.broadcast_position.set(log_end);
        }
    }

    /// Broadcasts pending map writes when they are due. The first write is sent immediately, and writes that
    /// follow it are batched into rounds.
    pub(crate) fn advance(&mut self, node: &MessagingContext, turn: &mut Turn) {
        if self.queued_maps.is_empty() && self.last_round.is_empty() {
            return;
        }
        if let Some(next_round) = self.next_round
            && !turn.is_due_or_wake_at(next_round)
        {
            return;
        }

        self.handle_rejections();
        let sent_bytes = self.send_round(node);
        if sent_bytes == 0 && self.queued_maps.is_empty() {
            return;
        }

        let next_round = turn.now + round_interval(node, sent_bytes);
        turn.wake_at(next_round);
        self.next_round = Some(next_round);
    }

    /// Falls back to direct sends for the broadcasts of the last round that a full queue has rejected.
    fn handle_rejections(&mut self) {
        for SentBroadcast { outcome, maps } in self.last_round.drain(..) {
            let is_rejected = outcome.now_or_never() == Some(Err(NotSent::Never(Cause::Busy)));
            if is_rejected {
                send_directly(&maps);
            }
        }
    }

    pub(crate) fn is_queued(&self, pusher: &Pusher) -> bool {
        self.queued_maps.contains_key(&pusher.map.local.map_id)
    }

    /// Sends one round of broadcasts, and returns the number of bytes sent.
    pub(crate) fn send_round(&mut self, node: &MessagingContext) -> usize {
        let mut sent_bytes = 0;
        let mut sent_writes = 0;
        for _ in 0..MAX_ROUND_BROADCASTS {
            if self.queued_maps.is_empty() || sent_writes >= MAX_ROUND_WRITES {
                break;
            }
            let (changes, maps) = self.take_changes();
            if changes.is_empty() {
                continue;
            }
            sent_writes += changes.iter().map(|map_changes| map_changes.writes.len()).sum::<usize>();

            let result = match peer_message::encode(&Changes(changes)) {
                Ok(bytes) => {
                    sent_bytes += bytes.len();
                    node.broadcast(Changes::KIND, Broadcast::new(bytes))
                }
                Err(error) => Err(error),
            };
            if let Ok(outcome) = result {
                self.last_round.push(SentBroadcast { outcome, maps });
            } else {
                node.core.counters.count_drop(DropReason::Undelivered);
                send_directly(&maps);
            }
        }
        sent_bytes
    }

    /// Takes as many pending map writes as fit into one broadcast. Also returns the maps to which those writes
    /// belong.
    fn take_changes(&mut self) -> (Vec<MapChanges>, Vec<Weak<Pusher>>) {
        let mut changes = Vec::new();
        let mut maps = Vec::new();
        let mut used_bytes = 0;
        while let Some((_, first_map)) = self.queued_maps.first_key_value() {
            let Some(pusher) = first_map.upgrade() else {
                self.queued_maps.pop_first();
                continue;
            };
            let map = &pusher.map;
            // A broadcast has no single receiver, so only this node's limit on the message size applies.
            let max_bytes = map.max_page_size(usize::MAX);
            let Some(free_bytes) = max_bytes.checked_sub(used_bytes) else { break };

            let (writes, is_map_done) = take_writes(&pusher, free_bytes);
            if !writes.is_empty() {
                let write_bytes: usize = writes.iter().map(Write::size).sum();
                used_bytes += MAP_CHANGES_OVERHEAD + map.local.name.len() + write_bytes;
                changes.push(MapChanges { name: map.name(), fingerprint: map.local.fingerprint, writes });
                maps.push(Rc::downgrade(&pusher));
            }

            if !is_map_done {
                break;
            }
            self.queued_maps.pop_first();
        }
        (changes, maps)
    }
}

/// Takes the next writes to broadcast from the write log of a map. Also returns whether these are the last writes.
fn take_writes(pusher: &Pusher, max_bytes: usize) -> (Vec<Write>, bool) {
    let contents = pusher.map.local.contents();
    let start = pusher.broadcast_position.get();
    // Writes that have left the log can no longer be broadcast, so each holder must be contacted directly.
    if start < contents.log.start() {
        pusher.send_directly_before.set(contents.log.start());
    }

    let (writes, end) = contents.batch(start, max_bytes);
    let is_batch_empty = end == start;
    let is_done = is_batch_empty || end >= contents.log.end();
    pusher.broadcast_position.set(if is_done { contents.log.end() } else { end });

    // The next turn trims the broadcast writes from the log.
    pusher.map.local.schedule();
    (writes, is_done)
}

/// Returns the delay after a round that has sent `sent_bytes`.
fn round_interval(node: &MessagingContext, sent_bytes: usize) -> Duration {
    let interval = if sent_bytes > node.core.config.gossiped_broadcast_size {
        // Large broadcasts travel over links, whose queues are limited.
        node.core.config.gossip_interval
    } else {
        // Wait one millisecond per member. This limits the cluster to about 1,000 broadcasts per second,
        // even if all members write.
        let members = node.core.view.borrow().alive_count();
        Duration::from_millis(members as u64)
    };
    interval.max(MIN_ROUND_INTERVAL)
}

/// Handles a failed broadcast by scheduling its writes to be sent directly to each holder.
///
/// Large broadcasts share a single queue limit, and one slow member can exhaust that limit. Each link has its
/// own limit, so direct sends can still succeed.
fn send_directly(maps: &[Weak<Pusher>]) {
    for pusher in maps.iter().filter_map(Weak::upgrade) {
        pusher.send_directly_before.set(pusher.broadcast_position.get());
        pusher.map.local.schedule();
    }
}
