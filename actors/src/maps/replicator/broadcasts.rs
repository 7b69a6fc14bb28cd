//! Broadcasts this node's writes to a shared map, instead of sending them to each replica. Broadcasts are
//! used if many members have the map open. They are also used if any member runs version 0.1.2, because that
//! version does not announce which maps it has open.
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

use super::job::Turn;
use super::legacy::{Changes, MapChanges};
use super::replication::Replication;
use crate::messaging::context::MessagingNode;
use crate::messaging::own_broadcasts::{Broadcast, BroadcastSent};
use crate::metrics::DropReason;
use crate::public_types::peer_message::{self, PeerMessage};
use crate::public_types::{Cause, NotSent};

/// Maximum number of broadcasts that are sent together in one batch (a round) of map writes.
const MAX_ROUND: usize = 16;

/// The number of writes after which a round ends early, because the node's thread looks up each of them.
const MAX_ROUND_WRITES: usize = 16_384;

const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(10);

/// The size of a [`MapChanges`] excluding its name and writes, in bytes.
const OVERHEAD: usize = 12;

#[derive(Default)]
pub(super) struct Broadcasts {
    /// The maps that have writes to broadcast, keyed by their IDs (`Replica::number`).
    due: SortedMap<u64, Weak<Replication>>,
    /// The broadcasts that were sent in the last round. Each broadcast is stored with the maps whose writes
    /// it contains.
    sent: Vec<(BroadcastSent, Vec<Weak<Replication>>)>,
    next_round: Option<Instant>,
}

impl Broadcasts {
    /// Adds `map` to the next broadcast round if it has new writes that must be broadcast.
    pub(super) fn consider(&mut self, map: &Rc<Replication>) {
        let log_end = map.log_end();
        if map.broadcast.get() == log_end {
            return;
        }
        if map.holders.borrow().are_many() || !map.node.shared.all_have_version_4() {
            self.due.insert(map.replica.number, Rc::downgrade(map));
        } else {
            map.broadcast.set(log_end);
        }
    }

    /// Broadcasts pending map writes when they are due. The first write is sent immediately, and writes that
    /// follow it are batched into rounds.
    pub(super) fn advance(&mut self, node: &MessagingNode, turn: &mut Turn) {
        if self.due.is_empty() && self.sent.is_empty()
            || self.next_round.is_some_and(|next| !turn.has_reached(next))
        {
            return;
        }
        for (spread, maps) in self.sent.drain(..) {
            if spread.now_or_never() == Some(Err(NotSent::Never(Cause::Busy))) {
                send_directly(&maps);
            }
        }
        let interval = match self.send_round(node) {
            0 if self.due.is_empty() => return,
            // Large broadcasts travel over links, whose queues are limited.
            bytes if bytes > node.core.config.gossiped_broadcast_size => node.core.config.gossip_interval,
            // Wait one millisecond per member. This limits the cluster to about 1,000 broadcasts per second,
            // even if all members write.
            _ => Duration::from_millis(node.core.view.borrow().alive_count() as u64),
        };
        let next_round = turn.now + interval.max(MIN_ROUND_INTERVAL);
        turn.has_reached(next_round);
        self.next_round = Some(next_round);
    }

    pub(super) fn is_due(&self, map: &Replication) -> bool {
        self.due.contains_key(&map.replica.number)
    }

    /// Sends one round of broadcasts, and returns the number of bytes sent.
    pub(super) fn send_round(&mut self, node: &MessagingNode) -> usize {
        let (mut total, mut writes) = (0, 0);
        for _ in 0..MAX_ROUND {
            if self.due.is_empty() || writes >= MAX_ROUND_WRITES {
                break;
            }
            let (changes, maps) = self.take_changes();
            if changes.0.is_empty() {
                continue;
            }
            writes += changes.0.iter().map(|changes| changes.writes.len()).sum::<usize>();
            let spread = peer_message::encode(&changes).and_then(|bytes| {
                total += bytes.len();
                node.broadcast(Changes::KIND, Broadcast::new(bytes))
            });
            match spread {
                Ok(spread) => self.sent.push((spread, maps)),
                Err(_) => {
                    node.core.counters.drop(DropReason::Undelivered);
                    send_directly(&maps);
                }
            }
        }
        total
    }

    /// Takes as many pending map writes as fit into one broadcast. Returns the broadcast message, and the
    /// maps to which those writes belong.
    fn take_changes(&mut self) -> (Changes, Vec<Weak<Replication>>) {
        let (mut changes, mut maps, mut size) = (Vec::new(), Vec::new(), 0);
        while let Some((_, first)) = self.due.first_key_value() {
            let Some(map) = first.upgrade() else {
                self.due.pop_first();
                continue;
            };
            let Some(room) = map.page_size(usize::MAX).checked_sub(size) else { break };
            let contents = map.replica.contents();
            if map.broadcast.get() < contents.log.start() {
                map.send_directly_before.set(contents.log.start());
            }
            let (writes, end) = contents.batch(map.broadcast.get(), room);
            let is_done = end >= contents.log.end() || end == map.broadcast.get();
            map.broadcast.set(if is_done { contents.log.end() } else { end });
            map.replica.schedule();
            if !writes.is_empty() {
                size += OVERHEAD
                    + map.replica.name.len()
                    + writes.iter().map(|write| write.size()).sum::<usize>();
                changes.push(MapChanges { name: map.name(), fingerprint: map.replica.fingerprint, writes });
                maps.push(Rc::downgrade(&map));
            }
            if !is_done {
                break;
            }
            self.due.pop_first();
        }
        (Changes(changes), maps)
    }
}

/// Handles a failed broadcast by scheduling its writes to be sent directly to each replica.
///
/// Large broadcasts share a single queue limit, and one slow member can exhaust that limit. Each link has its
/// own limit, so direct sends can still succeed.
fn send_directly(maps: &[Weak<Replication>]) {
    for map in maps.iter().filter_map(Weak::upgrade) {
        map.send_directly_before.set(map.broadcast.get());
        map.replica.schedule();
    }
}
