//! Drives the replication of one map. Each scheduling pass, called a *turn*, compares the current state with the
//! desired state, and starts any tasks that are needed.
//!
//! The other members that have the map open are its *holders*. This node *pushes* its own writes to them, and
//! *pulls* the writes that it lacks. The sibling modules add these operations to [`Replication`].

use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::lww_map::Write;
use tokio::sync::{Notify, Semaphore, oneshot};

use super::clocks::ClockReading;
use super::file_state::FileState;
use super::fill::Fill;
use super::flush::FlushTarget;
use super::search::Search;
use crate::maps::context::MapsNode;
use crate::maps::holders::{Holder, Holders};
use crate::maps::job::{Attempt, Turn};
use crate::maps::local_map::LocalMap;
use crate::maps::local_map::contents::Contents;
use crate::maps::local_map::writes::Merged;
use crate::maps::wire::{Instance, Profile};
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

/// The minimum delay between two turns of a map, per holder. The delay applies only if the map has many holders.
/// It is needed because each turn visits every holder.
const TURN_INTERVAL_PER_HOLDER: Duration = Duration::from_micros(20);

/// After `BURST_WRITES` local writes within this time, a map is not processed for the rest of that time. Each
/// turn competes with the writers for the map's lock, and fewer turns send larger batches.
const BURST_INTERVAL: Duration = Duration::from_millis(1);
const BURST_WRITES: u64 = 256;

/// The state of one map on the node's thread. It survives a restart of the actor.
pub(super) struct Replication {
    pub(super) node: Rc<MapsNode>,
    pub(super) local_map: Arc<LocalMap>,
    pub(super) holders: RefCell<Holders>,
    /// The search for further holders.
    pub(super) search: RefCell<Search>,
    /// How far this copy has come in fetching all entries from the holders.
    pub(super) fill: Cell<Fill>,
    /// This node's clock when it last agreed with the clock of a peer.
    pub(super) agreed_clock: Cell<Option<ClockReading>>,
    pub(super) clock_at_last_turn: Cell<ClockReading>,
    /// The state of the map's file. It is set once the file has been read.
    pub(super) file: OnceCell<FileState>,
    /// Limits the number of peers from which the map's entries are fetched concurrently.
    pub(super) pull_permits: Semaphore,
    /// The time of the next anti-entropy comparison with a random peer that has the map open. A push/pull
    /// with such a peer postpones the comparison.
    pub(super) next_repair: Cell<Instant>,
    /// The position in the write log up to which broadcasting is complete. Every earlier write has been
    /// broadcast, or needs no broadcast.
    pub(super) broadcast_position: Cell<u64>,
    /// Writes before this log position must be sent directly to each peer, because broadcasting them failed.
    pub(super) send_directly_before: Cell<u64>,
    /// Counts the flushes in progress through its reference count. Each flush holds a clone of this `Rc`.
    pub(super) flushes: Rc<()>,
    /// Counts, in the same way, the running tasks that drop outdated entries which were restored from an old file.
    pub(super) provisional_sweeps: Rc<()>,
    /// Notified each time that a flush begins to wait.
    pub(super) flush_began: Notify,
    /// The flushes that wait for holders or for the file. Dropping a sender wakes its flush.
    pub(super) waiting_flushes: RefCell<Vec<(FlushTarget, oneshot::Sender<()>)>>,
    /// Notified at the end of each turn.
    pub(super) turn_ended: Notify,
    last_turn: Cell<Option<Instant>>,
    burst_window: Cell<BurstWindow>,
    /// Whether the map had used most of its memory budget in the last turn.
    pub(super) is_nearly_full: Cell<bool>,
    /// Whether this copy has fetched entries from a copy that had evicted some.
    pub(super) has_evicting_source: Cell<bool>,
    /// Whether this copy has raised its expiry cutoff to make room, and therefore adopts no lower cutoff.
    pub(super) has_made_room: Cell<bool>,
}

/// A period of [`BURST_INTERVAL`], in which local writes are counted.
#[derive(Clone, Copy)]
struct BurstWindow {
    end: Instant,
    /// The position in the write log at the start of the period.
    start_position: u64,
}

/// A guard that makes Replicator process the map again when a task finishes or panics.
struct RunningTask {
    local_map: Arc<LocalMap>,
    _attempt: Attempt,
}

impl Drop for RunningTask {
    fn drop(&mut self) {
        self.local_map.schedule();
    }
}

impl Replication {
    pub(super) fn new(node: Rc<MapsNode>, local_map: Arc<LocalMap>) -> Self {
        Self {
            holders: RefCell::new(Holders::new(local_map.fingerprint)),
            search: RefCell::default(),
            fill: Cell::new(Fill::Incomplete),
            agreed_clock: Cell::new(None),
            clock_at_last_turn: Cell::new(ClockReading::of(&local_map)),
            file: OnceCell::new(),
            pull_permits: Semaphore::new(MAX_PULLS as usize),
            next_repair: Cell::new(after(node.core.config.push_pull_interval)),
            broadcast_position: Cell::new(0),
            send_directly_before: Cell::new(0),
            flushes: Rc::default(),
            provisional_sweeps: Rc::default(),
            waiting_flushes: RefCell::default(),
            flush_began: Notify::new(),
            turn_ended: Notify::new(),
            last_turn: Cell::new(None),
            burst_window: Cell::new(BurstWindow { end: now(), start_position: 0 }),
            is_nearly_full: Cell::new(false),
            has_evicting_source: Cell::new(false),
            has_made_room: Cell::new(false),
            node,
            local_map,
        }
    }

    /// During a burst of writes, requests a later turn instead of this turn, and returns true, unless a flush is in
    /// progress. Also starts the next window for counting writes when the current window has ended.
    pub(super) fn postpone_during_burst(&self, turn: &mut Turn) -> bool {
        let window = self.burst_window.get();
        let log_end = self.log_end();
        if window.end <= turn.now {
            self.burst_window.set(BurstWindow { end: turn.now + BURST_INTERVAL, start_position: log_end });
            return false;
        }

        let is_burst = log_end - window.start_position >= BURST_WRITES;
        if !is_burst || self.is_flushing() {
            return false;
        }
        turn.wake_at(window.end);
        true
    }

    /// Runs one turn: starts all work that is due.
    pub(super) fn advance(self: &Rc<Self>, turn: &mut Turn) {
        if let Some(earliest_turn) = self.earliest_next_turn()
            && !turn.is_due_or_wake_at(earliest_turn)
        {
            return;
        }
        self.last_turn.set(Some(turn.now));

        self.expire(turn);
        self.retry_if_clock_was_set(turn);
        self.holders.borrow_mut().follow_view(&self.node.shared, turn);
        self.plan_search(turn);
        if self.is_loaded() {
            self.plan_pushes(turn);
            self.plan_pulls(turn);
            self.plan_save(turn);
            self.report_health(turn);
            self.report_evictions();
        }

        self.wake_settled_flushes();
        self.turn_ended.notify_waiters();
    }

    /// Returns the time for which the next turn must wait, if the map has many holders.
    fn earliest_next_turn(&self) -> Option<Instant> {
        let holders = self.holders.borrow();
        if !holders.are_many() {
            return None;
        }
        let interval = TURN_INTERVAL_PER_HOLDER * holders.all.len() as u32;
        self.last_turn.get().map(|last_turn| last_turn + interval)
    }

    /// Returns true if the map has no file, or if its file has been read. A map is not replicated until then.
    pub(super) fn is_loaded(&self) -> bool {
        self.local_map.options.file.is_none() || self.file.get().is_some()
    }

    pub(super) fn is_flushing(&self) -> bool {
        Rc::strong_count(&self.flushes) > 1
    }

    /// Spawns `task` as one attempt of a retried operation. The task is cancelled if the map is closed.
    pub(super) fn spawn(self: &Rc<Self>, attempt: Attempt, task: impl AsyncFnOnce(&Self) + 'static) {
        let this = self.clone();
        let running = RunningTask { local_map: self.local_map.clone(), _attempt: attempt };
        self.node.local.spawn("replication", async move {
            let _running = running;
            this.unless_closed(task(&this)).await;
        });
    }

    /// Runs `task`. Returns `None` if the map is closed first.
    pub(super) async fn unless_closed<T>(&self, task: impl Future<Output = T>) -> Option<T> {
        let mut status = self.local_map.status.follow();
        tokio::select! {
            biased;
            _ = status.until(|status| status.is_closed) => None,
            output = task => Some(output),
        }
    }

    /// Returns the replication state of peer `id`. The guard borrows all holders, so it must be dropped before any
    /// other access to them.
    pub(super) fn holder(&self, id: &NodeId) -> Option<RefMut<'_, Holder>> {
        RefMut::filter_map(self.holders.borrow_mut(), |holders| holders.all.get_mut(id)).ok()
    }

    /// Returns the replication state of peer `id`, and starts tracking the peer if it is new.
    pub(super) fn track_holder(&self, id: &NodeId) -> Option<RefMut<'_, Holder>> {
        if let Some(holder) = self.holder(id) {
            return Some(holder);
        }

        self.local_map.schedule();
        let log_end = self.log_end();
        let holders = self.holders.borrow_mut();
        RefMut::filter_map(holders, |holders| holders.track(&self.node.shared, id, log_end)).ok()
    }

    pub(super) fn forget_holder(&self, id: &NodeId) {
        let was_tracked = self.holders.borrow_mut().all.remove(id).is_some();
        if was_tracked {
            self.local_map.schedule();
        }
    }

    /// Records the `Profile` that a peer has sent for its copy of the map. Returns a description of the
    /// mismatch if the peer's key or value types are incompatible.
    pub(super) fn record_profile(&self, id: &NodeId, profile: &Profile) -> Option<String> {
        let has_same_types = profile.fingerprint == self.local_map.fingerprint;
        let mismatch = if has_same_types { None } else { self.local_map.type_mismatch(&profile.types) };
        self.holders.borrow_mut().remember_types(profile.fingerprint, mismatch.is_none());

        // A node that is about to fail to open the map is not a holder.
        if mismatch.is_some() && !profile.is_open {
            self.forget_holder(id);
        } else if let Some(mut holder) = self.track_holder(id) {
            holder.set_copy_id(profile.opening, self.log_end());
            holder.has_other_types = mismatch.is_some();
            holder.has_ttl = Some(profile.ttl.is_some());
            holder.max_message = usize::try_from(profile.max_message).unwrap_or(usize::MAX);
        }
        self.local_map.schedule();
        mismatch
    }

    /// Describes this node's copy of the map for a peer.
    pub(super) fn profile(&self) -> Profile {
        let local_map = &self.local_map;
        let (clock, expired_before, history) =
            local_map.update(|contents, now| (now, contents.map.expired_before(), contents.history));

        Profile {
            opening: local_map.map_id,
            types: local_map.types.to_bytes(),
            fingerprint: local_map.fingerprint,
            ttl: local_map.ttl(),
            max_message: self.node.shared.max_message() as u64,
            clock,
            expired_before,
            history,
            is_open: local_map.is_open(),
            is_synced: self.is_filled(),
        }
    }

    pub(super) fn name(&self) -> String {
        self.local_map.name.to_string()
    }

    pub(super) fn local_instance(&self) -> Instance {
        Instance::from(&self.node.core.view.borrow().local().id)
    }

    pub(super) fn log_end(&self) -> u64 {
        self.local_map.contents().log.end()
    }

    /// Returns the maximum size, in bytes, of the map entries in one message to a peer. The entries may take a
    /// quarter of the largest message that both nodes allow.
    pub(super) fn max_page_size(&self, peer_max_message: usize) -> usize {
        let max_message = self.node.shared.max_message().min(peer_max_message);
        MAX_PAGE_BYTES.min(max_message / 4)
    }

    /// Merges writes that a peer has pushed or broadcast.
    pub(super) fn merge_pushed(&self, from: &NodeId, writes: Vec<Write>) -> Merged {
        let trusts_timestamps = false;
        let merged = self.local_map.merge(writes, trusts_timestamps);
        self.report_refusals(from, merged);
        merged
    }

    /// Removes expired writes, as every update of the contents does, and requests a turn for the next expiry.
    fn expire(&self, turn: &mut Turn) {
        let lifetime = self.local_map.ttl().unwrap_or_else(|| self.local_map.retention());
        let delay = self.local_map.update(|contents, now| delay_until_next_sweep(contents, lifetime, now));
        if let Some(delay) = delay {
            turn.wake_at(now() + delay);
        }
    }
}

/// Returns when expired writes should be removed next, or `None` if no write can expire. `lifetime` and `now` are
/// in microseconds.
fn delay_until_next_sweep(contents: &Contents, lifetime: u64, now: u64) -> Option<Duration> {
    if contents.has_expiry_backlog {
        return Some(BACKLOG_INTERVAL);
    }

    let oldest_write = contents.map.oldest_indexed()?;
    let last_valid_time = oldest_write.saturating_add(lifetime);
    let Some(remaining) = last_valid_time.checked_sub(now) else {
        // Tombstones outlive their retention in a copy that was restored from an old file.
        return Some(MAX_EXPIRY_WAIT);
    };
    // The write expires one microsecond after its last valid time.
    let delay = Duration::from_micros(remaining.saturating_add(1));
    Some(delay.clamp(EXPIRY_INTERVAL, MAX_EXPIRY_WAIT))
}
