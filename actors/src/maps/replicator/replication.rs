//! Connects the parts of one map's replication, and runs its turns. A turn compares the current state with the desired
//! state, and starts any tasks that are needed.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::maps::context::MapsContext;
use crate::maps::flushing::Flusher;
use crate::maps::job::Turn;
use crate::maps::local_map::LocalMap;
use crate::maps::local_map::contents::Contents;
use crate::maps::map_core::MapCore;
use crate::maps::pulling::Puller;
use crate::maps::pushing::Pusher;
use crate::maps::saving::Saver;
use crate::maps::search::Search;
use crate::runtime::now;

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
    pub(super) core: Rc<MapCore>,
    pub(super) search: Rc<Search>,
    pub(super) pusher: Rc<Pusher>,
    pub(super) puller: Rc<Puller>,
    pub(super) saver: Rc<Saver>,
    pub(super) flusher: Flusher,
    last_turn: Cell<Option<Instant>>,
    burst_window: Cell<BurstWindow>,
    /// Whether the map had used most of its memory budget in the last turn.
    pub(super) is_nearly_full: Cell<bool>,
}

/// A period of [`BURST_INTERVAL`], in which local writes are counted.
#[derive(Clone, Copy)]
struct BurstWindow {
    end: Instant,
    /// The position in the write log at the start of the period.
    start_position: u64,
}

impl Replication {
    pub(super) fn new(node: Rc<MapsContext>, local_map: Arc<LocalMap>) -> Self {
        let core = Rc::new(MapCore::new(node, local_map));
        let pusher = Rc::new(Pusher::new(core.clone()));
        let puller = Rc::new(Puller::new(core.clone()));
        let saver = Rc::new(Saver::new(core.clone()));
        Self {
            search: Rc::new(Search::new(core.clone(), puller.clone(), pusher.clone(), saver.clone())),
            flusher: Flusher::new(core.clone(), saver.clone()),
            core,
            pusher,
            puller,
            saver,
            last_turn: Cell::new(None),
            burst_window: Cell::new(BurstWindow { end: now(), start_position: 0 }),
            is_nearly_full: Cell::new(false),
        }
    }

    /// During a burst of writes, requests a later turn instead of this turn, and returns true, unless a flush is in
    /// progress. Also starts the next window for counting writes when the current window has ended.
    pub(super) fn postpone_during_burst(&self, turn: &mut Turn) -> bool {
        let window = self.burst_window.get();
        let log_end = self.core.log_end();
        if window.end <= turn.now {
            self.burst_window.set(BurstWindow { end: turn.now + BURST_INTERVAL, start_position: log_end });
            return false;
        }

        let is_burst = log_end - window.start_position >= BURST_WRITES;
        if !is_burst || self.core.is_flushing() {
            return false;
        }
        turn.wake_at(window.end);
        true
    }

    /// Runs one turn: starts all work that is due.
    pub(super) fn advance(&self, turn: &mut Turn) {
        if let Some(earliest_turn) = self.earliest_next_turn()
            && !turn.is_due_or_wake_at(earliest_turn)
        {
            return;
        }
        self.last_turn.set(Some(turn.now));

        self.expire(turn);
        self.puller.retry_if_clock_was_set(turn);
        self.core.holders.borrow_mut().follow_view(&self.core.node.shared, turn);
        self.search.plan(turn);
        if self.saver.is_loaded() {
            self.pusher.plan(turn);
            self.puller.plan(turn);
            self.saver.plan(turn);
            self.report_health(turn);
            self.puller.eviction.report();
        }

        self.flusher.wake_settled();
        self.core.turn_ended.notify_waiters();
    }

    /// Returns the time for which the next turn must wait, if the map has many holders.
    fn earliest_next_turn(&self) -> Option<Instant> {
        let holders = self.core.holders.borrow();
        if !holders.are_many() {
            return None;
        }
        let interval = TURN_INTERVAL_PER_HOLDER * holders.all.len() as u32;
        self.last_turn.get().map(|last_turn| last_turn + interval)
    }

    /// Removes expired writes, as every update of the contents does, and requests a turn for the next expiry.
    fn expire(&self, turn: &mut Turn) {
        let lifetime = self.core.local.ttl().unwrap_or_else(|| self.core.local.retention());
        let delay = self.core.local.update(|contents, now| delay_until_next_sweep(contents, lifetime, now));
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
