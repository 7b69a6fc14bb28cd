//! The figures of one host of keyed actors.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// What a node does for the keyed actors of one name, at most a quarter of a second ago.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyedStats {
    /// The slots that are open here, of 1,024.
    pub open_slots: usize,
    /// The slots that belong to this node, and wait for their former owners.
    pub waiting_slots: usize,
    /// The keys that have an actor here, or requests that wait for one.
    pub keys: usize,
    /// The requests that wait or are being handled.
    pub requests: usize,
    /// How many actors were started.
    pub started: u64,
    /// How many of those failed or panicked before their first message.
    pub failed_starts: u64,
    /// How many actors panicked later.
    pub panics: u64,
    /// How many actors were stopped because their keys moved.
    pub moved: u64,
    /// How many actors were stopped because another node had their keys too.
    pub replaced: u64,
    /// How many actors were dropped because they had not stopped in time.
    pub stopped_late: u64,
    /// How often a request was sent back for lack of room.
    pub refused: u64,
    /// How many states were lost on this node, for any reason. The log and the metric `memberlist_keyed_lost_states`
    /// name the reasons.
    pub dropped_states: u64,
    /// How many calls of the register have failed.
    pub register_errors: u64,
    /// How often this node has lost its lease.
    pub lost_leases: u64,
    /// The states that a crash of this node would lose: those of running actors, and those that were handed over.
    pub states: usize,
    /// How many requests were still being handled after their deadline.
    pub overdue_requests: u64,
    /// How many other hosts disappeared without a hand-over. Their states are lost, and they cannot count them.
    pub lost_hosts: u64,
    /// How often this host was restarted, because it panicked or its thread hung.
    pub restarts: u64,
    /// Whether this host takes part in the placement, and has received all slots that it owns.
    pub is_ready: bool,
}

/// The figures that a host has published last, for its handles on any thread.
#[derive(Clone, Default)]
pub(super) struct SharedStats(Arc<Mutex<KeyedStats>>);

impl SharedStats {
    pub(super) fn lock(&self) -> MutexGuard<'_, KeyedStats> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
