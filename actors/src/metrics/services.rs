//! The metrics of keyed actors, singletons, scheduled jobs and rate limiters. The services crate writes them, and
//! the node exports them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use memberlist_protocol::internal::{SortedMap, btree_map, lock};
use memberlist_protocol::membership::Name;

use super::accusers::OTHER;

/// Maximum number of names of one kind, such as singletons, that get their own metrics. The metrics of any further
/// names are combined under the name `other`.
pub(super) const MAX_NAMES: usize = 256;

/// The metrics of one named group of keyed actors on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyedMetrics {
    /// The number of slots (shards of the key space) that this node owns, by state: `open`, or `waiting` for their
    /// previous owner.
    pub slots: BTreeMap<&'static str, u64>,
    /// The number of keys that have an actor or pending requests, or a state that `keep_state` has saved.
    pub keys: u64,
    /// The number of requests that are queued or being handled.
    pub requests: u64,
    /// The number of actor states that would be lost if this node crashed.
    pub states: u64,
    /// Counters of keyed-actor events, such as starts, moves and panics, by kind of event.
    ///
    /// The events are `started`, `failed_start`, `panicked`, `moved`, `replaced`, `stopped_late`, `refused_request`
    /// (including `NotHandled::Busy`), `overdue_request`, `register_error` (of the lease store), `lost_lease`,
    /// `lost_host`, `refused_key`, `failed_save`, `lost_slot`, `restarted`, `evicted_state` (an untouched state, at a
    /// limit), `unreadable_state`, `erased_fields` (a change was refused for that reason) and `unsaved_stop`. The event
    /// `lost_slot` means that both copies of a slot were gone.
    pub events: BTreeMap<&'static str, u64>,
    /// The number of lost actor states, by reason. The counts for `unconfirmed` and `unsaved` are upper bounds.
    pub lost_states: BTreeMap<&'static str, u64>,
    /// The number of states that this node has refused to take from a peer that still uses `hand_over`.
    pub refused_states: u64,
    /// The number of states that this node owns with `keep_state`, and that have no backup.
    pub unprotected_states: u64,
    /// The number of states of which this node holds a backup.
    pub backups: u64,
    /// The size of all states that `keep_state` has saved on this node, including backups. This is the size that
    /// `max_state_bytes` limits.
    pub state_bytes: u64,
    /// The share of `max_keys` or `max_state_bytes` that the changed states and their backups use, whichever is higher.
    pub percent_full: u64,
    /// The number of this node's slots that lost both copies within the lifetime of a state, here or at an earlier
    /// owner.
    pub maybe_lost_slots: u64,
}

/// The metrics of one singleton or job on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobMetrics {
    /// 1 while the singleton or job runs on this node, otherwise 0.
    pub running: u64,
    /// The number of times that the singleton or job `started`, `finished`, was `interrupted` or `panicked`.
    pub events: BTreeMap<&'static str, u64>,
}

/// The metrics of one scheduled job on one node. The times are read from the job's replicated record, so every replica
/// reports them. The counters include only events that happened on this node. A time or duration is not exported while
/// it is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduleMetrics {
    /// When the last successful run ended, on any replica.
    pub last_success: Option<SystemTime>,
    /// The duration of the last successful run.
    pub last_duration: Duration,
    /// The job's next scheduled run time, excluding runs that have already been started or skipped.
    pub next_occurrence: Option<SystemTime>,
    /// The time at which the job becomes overdue, unless a run succeeds first.
    pub overdue_at: Option<SystemTime>,
    /// How long the job has been overdue. Zero while the job is on time.
    pub overdue: Duration,
    /// The number of failed runs, by reason: `error`, `panic` or `lost`. A run is `lost` if it ended without
    /// a result, as in a crash.
    pub failures: BTreeMap<&'static str, u64>,
    /// The number of scheduled occurrences that were skipped or abandoned, by reason: `downtime`, `overrun`,
    /// `failures`, `crashes` or `paused`.
    pub skipped: BTreeMap<&'static str, u64>,
    /// True while the job's replicated record has a timestamp that is more than an hour ahead of this node's
    /// clock.
    pub is_record_ahead: bool,
    /// True if the processes of the job's last two runs have died during those runs. One such run is enough if
    /// the job has no crash retries.
    pub is_crashing: bool,
    /// True while an operator has paused the job.
    pub is_paused: bool,
    /// When the current pause ends, if it has an end.
    pub paused_until: Option<SystemTime>,
    /// How long the job had been paused without a limit when its record was last read. Zero without such a pause.
    pub open_pause: Duration,
    /// Why no run can start, as far as this node can tell. The text is meant for operators, and may change.
    pub obstacle: Option<&'static str>,
}

/// The metrics of one rate limiter on one node. They are up to 250 ms old.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RateLimitMetrics {
    /// The number of checks on this node that were allowed.
    pub allowed: u64,
    /// The number of checks on this node that were refused.
    pub refused: u64,
    /// The number of those checks that were decided without the key's owner, because it did not respond in time or
    /// had just crashed.
    pub fallbacks: u64,
    /// The number of keys that this node stores.
    pub keys: u64,
    /// The number of keys whose usage was forgotten, because the limiter was full or a handoff failed.
    pub forgotten: u64,
}

/// The metrics of all services of one kind, by name. Each service updates its entry through a shared handle.
#[derive(Debug, Default)]
pub(crate) struct ByName<T> {
    entries: Mutex<SortedMap<Name, Arc<Mutex<T>>>>,
}

impl<T: Clone + Default> ByName<T> {
    /// Returns the handle for `name`. After the first [`MAX_NAMES`] names, further names share one entry.
    pub(crate) fn entry(&self, name: &str) -> Arc<Mutex<T>> {
        let mut entries = lock(&self.entries);
        let has_own_entry = entries.len() < MAX_NAMES || entries.contains_key(name);
        let key = if has_own_entry { name } else { OTHER };
        entries.entry(key.into()).or_default().clone()
    }

    pub(crate) fn read(&self) -> BTreeMap<Name, T> {
        let entries = lock(&self.entries);
        let snapshots = entries.iter().map(|(name, metrics)| (name.clone(), lock(metrics).clone()));
        btree_map(snapshots)
    }
}

impl ByName<ScheduleMetrics> {
    /// Recomputes how long each job has been overdue, and whether its pause has ended. The job's own thread cannot do
    /// this, because it may be blocked.
    pub(crate) fn update_overdue(&self, now: SystemTime) {
        for entry in lock(&self.entries).values() {
            let mut job = lock(entry);
            job.overdue = match job.overdue_at {
                Some(overdue_at) => now.duration_since(overdue_at).unwrap_or_default(),
                None => Duration::ZERO,
            };

            let has_pause_ended = job.paused_until.is_some_and(|end| end <= now);
            if has_pause_ended {
                job.paused_until = None;
                job.is_paused = false;
            }
        }
    }
}

/// The reasons in [`KeyedMetrics::lost_states`] whose counts are upper bounds.
const UNCERTAIN_REASONS: [&str; 2] = ["unconfirmed", "unsaved"];

/// The states of all groups of keyed actors on one node.
#[derive(Clone, Copy, Default)]
pub(crate) struct StateCounts {
    /// The states that were lost since the node started.
    pub(crate) lost: u64,
    /// The part of `lost` that may have survived.
    pub(crate) uncertain: u64,
    /// The states that would be lost if the node stopped now.
    pub(crate) held: u64,
}

impl ByName<KeyedMetrics> {
    pub(crate) fn state_counts(&self) -> StateCounts {
        let mut counts = StateCounts::default();
        for keyed in self.read().values() {
            let uncertain = UNCERTAIN_REASONS.iter().filter_map(|reason| keyed.lost_states.get(reason));
            counts.lost += keyed.lost_states.values().sum::<u64>();
            counts.uncertain += uncertain.sum::<u64>();
            counts.held += keyed.states;
        }
        counts
    }
}

/// Calls `select` to extract one value from the metrics of each name, and returns each name with its value.
pub(super) fn per_name<'m, T, V>(
    by_name: &'m BTreeMap<Name, T>,
    select: impl Fn(&'m T) -> V,
) -> Vec<(Name, V)> {
    by_name.iter().map(|(name, metrics)| (name.clone(), select(metrics))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_beyond_the_limit_share_one_entry() {
        let jobs = ByName::<JobMetrics>::default();
        for name in (0..MAX_NAMES + 10).chain([0]) {
            let job = jobs.entry(&name.to_string());
            lock(&job).running += 1;
        }
        let read = jobs.read();
        assert_eq!((read.len(), read[OTHER].running, read["0"].running), (MAX_NAMES + 1, 10, 2));
    }
}
