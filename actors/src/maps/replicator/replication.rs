//! Drives the replication of one map. Each scheduling pass compares the current state with the desired state,
//! and starts any tasks that are needed.

use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::lww_map::Write;
use tokio::sync::{Notify, Semaphore, oneshot};

use super::context::MapsNode;
use super::file_state::FileState;
use super::holders::{Holder, Holders};
use super::job::{Attempt, Job, Turn};
use super::replica::Replica;
use super::wire::{Instance, Profile};
use super::writes::Merged;
use crate::runtime::{after, now};

/// Maximum number of peers from which one map's entries are fetched concurrently.
pub(super) const MAX_PULLS: u32 = 3;

/// Maximum size of a page, in bytes. A page is the batch of map entries in one message. Merging a page blocks
/// the node's thread for a millisecond or two.
pub(super) const MAX_PAGE_BYTES: usize = 256 << 10;

/// The minimum interval between background sweeps for expired entries. Reads never return expired entries,
/// regardless of this interval.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);

/// Replaces `EXPIRY_INTERVAL` while more entries have expired than one sweep removes.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(1);

/// The maximum time between checks for expired entries. The limit ensures that a jump of the system clock is
/// noticed.
const MAX_EXPIRY_WAIT: Duration = Duration::from_secs(60);

/// The minimum delay between two scheduling passes over a map, per peer that has the map open. The delay
/// applies only if many peers have the map open. It is needed because Replicator visits every such peer in
/// each pass.
const TURN_INTERVAL_PER_HOLDER: Duration = Duration::from_micros(20);

/// After `BURST_WRITES` local writes within this time, a map is not processed for the rest of that time. Each
/// scheduling pass competes with the writers for the map's lock, and fewer passes send larger batches.
const BURST_INTERVAL: Duration = Duration::from_millis(1);
const BURST_WRITES: u64 = 256;

/// The state of one map on the node's thread. It survives a restart of the actor.
pub(super) struct Replication {
    pub(super) node: Rc<MapsNode>,
    pub(super) replica: Arc<Replica>,
    pub(super) holders: RefCell<Holders>,
    pub(super) search: RefCell<Search>,
    pub(super) fill: Cell<Fill>,
    /// This node's clock when it last agreed with the clock of a peer.
    pub(super) agreed_clock: Cell<Option<ClockReading>>,
    /// The state of the map's file. It is set once the file has been read.
    pub(super) file: OnceCell<FileState>,
    /// Limits the number of peers from which the map's entries are fetched concurrently.
    pub(super) pulls: Semaphore,
    /// The time of the next anti-entropy comparison with a random peer that has the map open. A push/pull
    /// with such a peer postpones the comparison.
    pub(super) next_repair: Cell<Instant>,
    /// The position in the write log up to which broadcasting is complete. Every earlier write has been
    /// broadcast, or needs no broadcast.
    pub(super) broadcast: Cell<u64>,
    /// Writes before this log position must be sent directly to each peer, because broadcasting them failed.
    pub(super) send_directly_before: Cell<u64>,
    /// Counts the flushes in progress through its reference count. Each flush holds a clone of this `Rc`.
    pub(super) flushes: Rc<()>,
    /// Counts the running calls to `drop_provisional` in the same way.
    pub(super) provisional_sweeps: Rc<()>,
    /// Notified each time that a flush begins to wait.
    pub(super) flush_began: Notify,
    /// The flushes that wait for holders or for the file. Dropping a sender wakes its flush.
    pub(super) waiting_flushes: RefCell<Vec<(FlushTarget, oneshot::Sender<()>)>>,
    /// Notified each time that Replicator has processed this map.
    pub(super) progress: Notify,
    last_turn: Cell<Option<Instant>>,
    /// The end of the current [`BURST_INTERVAL`], and the position in the write log at its start.
    burst: Cell<(Instant, u64)>,
    pub(super) is_nearly_full: Cell<bool>,
    /// Whether this copy has fetched entries from a copy that had evicted some.
    pub(super) has_evicting_source: Cell<bool>,
    /// Whether this copy has raised its expiry cutoff to make room, and therefore adopts no lower cutoff.
    pub(super) has_made_room: Cell<bool>,
}

/// The writes that a flush covers.
#[derive(Clone, Copy)]
pub(super) struct FlushTarget {
    /// The end of the write log.
    pub(super) position: u64,
    /// The revision that the file must reach.
    pub(super) revision: u64,
}

/// The state of the search for other members that have the map open.
#[derive(Default)]
pub(super) struct Search {
    pub(super) job: Job,
    pub(super) searches: u32,
    /// The time at which this node, while opening the map, began to wait for entries from peers.
    pub(super) began: Option<Instant>,
    /// The members that have not yet answered whether they have the map open. A member that runs version
    /// 0.1.2 is queried repeatedly until the `Instant` in its entry.
    pub(super) unasked: SortedMap<NodeId, Instant>,
    pub(super) greetings: Job,
}

/// The progress of fetching a map's entries from its other holders.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fill {
    Incomplete,
    /// The copy has a synced holder's writes from this time onwards. The time is an expiry cutoff.
    Since(u64),
    /// Peers may rely on the copy. The application may do so once the peers know that.
    Complete,
}

/// The wall clock and the monotonic clock at the same moment.
#[derive(Clone, Copy)]
pub(super) struct ClockReading {
    pub(super) wall: u64,
    pub(super) monotonic: Instant,
}

/// A guard that makes Replicator process the map again when a task finishes or panics.
struct RunningTask {
    replica: Arc<Replica>,
    _attempt: Attempt,
}

impl Drop for RunningTask {
    fn drop(&mut self) {
        self.replica.schedule();
    }
}

impl Replication {
    pub(super) fn new(node: Rc<MapsNode>, replica: Arc<Replica>) -> Self {
        let mut holders = Holders::default();
        holders.remember_types(replica.fingerprint, true);
        Self {
            holders: RefCell::new(holders),
            search: RefCell::default(),
            fill: Cell::new(Fill::Incomplete),
            agreed_clock: Cell::new(None),
            file: OnceCell::new(),
            pulls: Semaphore::new(MAX_PULLS as usize),
            next_repair: Cell::new(after(node.core.config.push_pull_interval)),
            broadcast: Cell::new(0),
            send_directly_before: Cell::new(0),
            flushes: Rc::default(),
            provisional_sweeps: Rc::default(),
            waiting_flushes: RefCell::default(),
            flush_began: Notify::new(),
            progress: Notify::new(),
            last_turn: Cell::new(None),
            burst: Cell::new((now(), 0)),
            is_nearly_full: Cell::new(false),
            has_evicting_source: Cell::new(false),
            has_made_room: Cell::new(false),
            node,
            replica,
        }
    }

    /// Returns whether the next scheduling pass must wait because of a burst of writes. If so, requests that pass.
    pub(super) fn is_in_burst(&self, turn: &mut Turn) -> bool {
        let ((end, log_start), log_end) = (self.burst.get(), self.log_end());
        if end <= turn.now {
            self.burst.set((turn.now + BURST_INTERVAL, log_end));
            return false;
        }
        log_end - log_start >= BURST_WRITES && !self.is_flushing() && !turn.has_reached(end)
    }

    pub(super) fn advance(self: &Rc<Self>, turn: &mut Turn) {
        let holders = self.holders.borrow();
        let interval = holders.are_many().then(|| TURN_INTERVAL_PER_HOLDER * holders.all.len() as u32);
        drop(holders);
        if let (Some(last), Some(interval)) = (self.last_turn.get(), interval)
            && !turn.has_reached(last + interval)
        {
            return;
        }
        self.last_turn.set(Some(turn.now));
        self.expire(turn);
        self.holders.borrow_mut().follow_view(&self.node.shared, turn);
        self.plan_search(turn);
        if self.is_loaded() {
            self.plan_pushes(turn);
            self.plan_pulls(turn);
            self.plan_save(turn);
            self.report(turn);
            self.report_evictions();
        }
        self.wake_settled_flushes();
        self.progress.notify_waiters();
    }

    /// Returns true if the map has no file, or if its file has been read. A map is not replicated until then.
    pub(super) fn is_loaded(&self) -> bool {
        self.replica.options.file.is_none() || self.file.get().is_some()
    }

    pub(super) fn is_flushing(&self) -> bool {
        Rc::strong_count(&self.flushes) > 1
    }

    /// Spawns `task` as one attempt of a retried operation. The task is cancelled if the map is closed.
    pub(super) fn spawn(self: &Rc<Self>, attempt: Attempt, task: impl AsyncFnOnce(&Self) + 'static) {
        let (this, running) =
            (self.clone(), RunningTask { replica: self.replica.clone(), _attempt: attempt });
        self.node.local.spawn("replication", async move {
            let _running = running;
            this.unless_closed(task(&this)).await;
        });
    }

    pub(super) async fn unless_closed<T>(&self, task: impl Future<Output = T>) -> Option<T> {
        let mut status = self.replica.status.follow();
        tokio::select! {
            biased;
            _ = status.until(|status| status.is_closed) => None,
            done = task => Some(done),
        }
    }

    pub(super) fn holder(&self, id: &NodeId) -> Option<RefMut<'_, Holder>> {
        RefMut::filter_map(self.holders.borrow_mut(), |holders| holders.all.get_mut(id)).ok()
    }

    /// Returns the replication state of peer `id`, and starts tracking the peer if it is new.
    pub(super) fn learn(&self, id: &NodeId) -> Option<RefMut<'_, Holder>> {
        if let Some(known) = self.holder(id) {
            return Some(known);
        }
        self.replica.schedule();
        let log_end = self.log_end();
        RefMut::filter_map(self.holders.borrow_mut(), |all| all.learn(&self.node.shared, id, log_end)).ok()
    }

    pub(super) fn forget(&self, id: &NodeId) {
        if self.holders.borrow_mut().all.remove(id).is_some() {
            self.replica.schedule();
        }
    }

    /// Records the `Profile` that a peer has sent for its copy of the map. Returns a description of the
    /// mismatch if the peer's key or value types are incompatible.
    pub(super) fn learn_profile(&self, id: &NodeId, profile: &Profile) -> Option<String> {
        let is_same = profile.fingerprint == self.replica.fingerprint;
        let mismatch = if is_same { None } else { self.replica.mismatch(&profile.types) };
        self.holders.borrow_mut().remember_types(profile.fingerprint, mismatch.is_none());
        // A node that is about to fail to open the map is not a holder.
        if mismatch.is_some() && !profile.is_open {
            self.forget(id);
        } else if let Some(mut holder) = self.learn(id) {
            holder.set_opening(profile.opening, self.log_end());
            holder.has_other_types = mismatch.is_some();
            holder.has_ttl = Some(profile.ttl.is_some());
            holder.max_message = usize::try_from(profile.max_message).unwrap_or(usize::MAX);
        }
        self.replica.schedule();
        mismatch
    }

    pub(super) fn profile(&self) -> Profile {
        let replica = &self.replica;
        let (clock, expired_before, history) =
            replica.update(|contents, now| (now, contents.map.expired_before(), contents.history));
        Profile {
            opening: replica.number,
            types: replica.types.to_bytes(),
            fingerprint: replica.fingerprint,
            ttl: replica.ttl(),
            max_message: self.node.shared.max_message() as u64,
            clock,
            expired_before,
            history,
            is_open: replica.is_open(),
            is_synced: self.is_filled(),
        }
    }

    pub(super) fn name(&self) -> String {
        self.replica.name.to_string()
    }

    pub(super) fn instance(&self) -> Instance {
        Instance::from(&self.node.core.view.borrow().local().id)
    }

    pub(super) fn log_end(&self) -> u64 {
        self.replica.contents().log.end()
    }

    /// Returns the maximum size, in bytes, of the map entries in one message to a peer. `max_message` is the
    /// peer's `max_message_size`.
    pub(super) fn page_size(&self, max_message: usize) -> usize {
        MAX_PAGE_BYTES.min(self.node.shared.max_message().min(max_message) / 4)
    }

    /// Merges writes that a peer has pushed or broadcast.
    pub(super) fn merge_pushed(&self, from: &NodeId, writes: Vec<Write>) -> Merged {
        let merged = self.replica.merge(writes, false);
        self.report_refusals(from, merged);
        merged
    }

    /// Removes expired writes, and schedules a wakeup for the next expiry.
    fn expire(&self, turn: &mut Turn) {
        let lifetime = self.replica.ttl().unwrap_or_else(|| self.replica.retention());
        let remaining = self.replica.update(|contents, now| {
            if contents.has_expiry_backlog {
                return Some(BACKLOG_INTERVAL);
            }
            let remaining = contents.map.oldest_indexed()?.saturating_add(lifetime).checked_sub(now);
            // Tombstones outlive their retention while a restored copy is provisional.
            let remaining = remaining
                .map_or(MAX_EXPIRY_WAIT, |remaining| Duration::from_micros(remaining.saturating_add(1)));
            Some(remaining.clamp(EXPIRY_INTERVAL, MAX_EXPIRY_WAIT))
        });
        if let Some(remaining) = remaining {
            turn.has_reached(now() + remaining);
        }
    }
}
