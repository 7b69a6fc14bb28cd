//! Statistics for one host of keyed actors.

use std::sync::{Arc, Mutex, MutexGuard};

use actix_memberlist::internal::lock;

/// Statistics for the keyed actors of one name on this node. The values are at most 250 ms old.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyedStats {
    /// The number of slots (shards of keys) that this node is serving, out of 1,024 in the cluster.
    pub open_slots: usize,
    /// The number of slots that are assigned to this node but are waiting for their previous owners.
    pub waiting_slots: usize,
    /// The number of keys that have an actor, queued requests or a kept state on this node. Backups are excluded.
    pub keys: usize,
    /// The number of requests that are queued or being handled.
    pub requests: usize,
    /// The number of actors started.
    pub started: u64,
    /// The number of actors that failed or panicked before their first message.
    pub failed_starts: u64,
    /// The number of actors that panicked after a successful start.
    pub panics: u64,
    /// The number of actors stopped because their keys moved.
    pub moved: u64,
    /// The number of actors stopped because another node owned their keys at the same time.
    pub replaced: u64,
    /// The number of actors dropped because they did not stop in time.
    pub stopped_late: u64,
    /// The number of times that a request was rejected because the host or the request's key had too many
    /// pending requests, or because the request expired in its queue.
    pub refused: u64,
    /// The number of actor states lost on this node, for any reason. The log and the metric
    /// `memberlist_keyed_lost_states` give the reasons.
    pub dropped_states: u64,
    /// The number of failed calls to the lease store.
    pub register_errors: u64,
    /// The number of times that this node lost its lease.
    pub lost_leases: u64,
    /// The number of kept states that would be lost if this node crashed: the changed states for which no other host
    /// can hold a backup, and the states that wait for the next save of `back_up_every`.
    pub states: usize,
    /// The number of requests that were still being handled after their deadline.
    pub overdue_requests: u64,
    /// The number of other hosts whose nodes died or restarted without a handoff. Counted only with `keep_state`.
    pub lost_hosts: u64,
    /// The number of times that this host was restarted because it panicked or its thread hung.
    pub restarts: u64,
    /// Whether this node is included in the placement and has finished taking over all slots assigned to it.
    /// Also true while the node [is standing by](Self::is_standing_by).
    pub is_ready: bool,
    /// Whether this node could host keys, but leaves them to its peers because it is starting, drained or
    /// shutting down.
    pub is_standing_by: bool,
    /// Whether this host is new, and cannot read most of the states that it has sampled or received from its peers.
    pub cannot_read_states: bool,
    /// The number of states that this node owns with `keep_state`, and that have no backup.
    pub unprotected_states: usize,
    /// The number of states of which this node holds a backup.
    pub backups: usize,
    /// The size of all states that `keep_state` has saved on this node, including backups, in bytes.
    pub state_bytes: usize,
    /// The share of `max_keys` or `max_state_bytes` that the changed states and their backups use on this node,
    /// whichever is higher. New keys are refused at 100.
    pub percent_full: usize,
    /// The number of times that a new key was refused, because the host had reached a limit.
    pub refused_keys: u64,
    /// The number of actors that were dropped because their state could not be saved.
    pub failed_saves: u64,
    /// The number of slots that this node has opened without their states, because both copies were gone.
    pub lost_slots: u64,
    /// The number of this node's slots that lost both copies within the lifetime of a state, here or at an earlier owner.
    pub maybe_lost_slots: usize,
    /// The number of untouched states and backups that were dropped to make room for new keys, or as unreadable.
    pub evicted_states: u64,
    /// The number of actors with `keep_for` that stopped themselves where their state could not be saved. See
    /// [`save_and_stop`](crate::KeyedContext::save_and_stop).
    pub unsaved_stops: u64,
    /// The number of times that a state could not be read, at the start of an actor or in a sample from a peer.
    pub unreadable_states: u64,
    /// The number of changes that were refused, because they would have erased fields that this release does not know.
    pub erased_fields: u64,
}

/// The statistics that a host last published, which handles on any thread can read.
#[derive(Clone, Default)]
pub(crate) struct SharedStats {
    stats: Arc<Mutex<KeyedStats>>,
    /// The names of the peers from which a new host is cut off.
    blocked_peers: Arc<Mutex<Vec<String>>>,
}

impl SharedStats {
    pub(crate) fn lock(&self) -> MutexGuard<'_, KeyedStats> {
        lock(&self.stats)
    }

    pub(crate) fn blocked_peers(&self) -> MutexGuard<'_, Vec<String>> {
        lock(&self.blocked_peers)
    }
}
