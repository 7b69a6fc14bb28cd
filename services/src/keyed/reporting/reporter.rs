//! Publishes the statistics, metrics and warnings of one host of keyed actors.

use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use actix_memberlist::internal::{LogLimiter, SortedMap, keyed_metrics, lock, stops_alone};
use actix_memberlist::metrics::KeyedMetrics;
use actix_memberlist::{Cluster, NodeId, WeakCluster};

use super::loss::Loss;
use super::stats::{KeyedStats, SharedStats};
use crate::keyed::clock;

/// The minimum time between two warnings with the same message.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The interval at which lost actor states are logged. Losses are collected in the meantime, so that a
/// handoff logs a few lines instead of one line per actor.
const LOSS_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The actor states that were lost for one reason, and have not been logged yet.
struct UnloggedLoss {
    states: usize,
    first_details: String,
}

/// Publishes the statistics and warnings of a host. The reporter outlives restarts of the host.
pub(crate) struct Reporter {
    /// The host's current statistics. They become visible to handles and to the node's metrics when
    /// [`publish`](Self::publish) is called.
    pub(crate) stats: KeyedStats,
    /// Whether this host, or one that it has replaced, was ever ready.
    pub(crate) was_ready: bool,
    pub(crate) published: SharedStats,
    metrics: Arc<Mutex<KeyedMetrics>>,
    cluster: WeakCluster,
    node_name: Box<str>,
    /// The name of the keyed actors.
    name: Box<str>,
    warnings: LogLimiter,
    unlogged_losses: SortedMap<Loss, UnloggedLoss>,
    next_loss_log: Instant,
}

impl Reporter {
    pub(crate) fn new(node: &Cluster, name: &str) -> Self {
        let reporter = Self {
            stats: KeyedStats::default(),
            was_ready: false,
            published: SharedStats::default(),
            metrics: keyed_metrics(node, name),
            cluster: node.downgrade(),
            node_name: node.view().local().name().into(),
            name: name.into(),
            warnings: LogLimiter::new(1, WARNING_INTERVAL),
            unlogged_losses: SortedMap::new(),
            next_loss_log: clock::now(),
        };

        // Create each counter at zero, because an alert on an increase would miss a counter that first
        // appears with a non-zero value.
        for loss in Loss::ALL {
            reporter.metrics().lost_states.entry(loss.label()).or_default();
        }
        reporter
    }

    fn metrics(&self) -> MutexGuard<'_, KeyedMetrics> {
        lock(&self.metrics)
    }

    /// Logs a warning, unless the same message was logged within the last minute.
    pub(crate) fn warn(&mut self, message: &'static str, cause: &dyn Display) {
        if self.warnings.allow(message, clock::now()).is_some() {
            tracing::warn!(node = %self.node_name, name = &*self.name, "{message}: {cause}");
        }
    }

    /// Publishes the names of the peers from which the host is cut off, and warns if there are any.
    pub(crate) fn report_blocked_peers(&mut self, names: Vec<String>) {
        if let Some(peer) = names.first()
            && self.warnings.allow("blocked", clock::now()).is_some()
        {
            tracing::warn!(
                node = %self.node_name,
                name = &*self.name,
                %peer,
                "this replica takes no keys until it and a peer can connect to each other"
            );
        }
        *self.published.blocked_peers() = names;
    }

    /// Counts lost actor states. They are logged later, with the `details` of the first loss for each reason.
    pub(crate) fn count_lost(&mut self, loss: Loss, states: usize, details: impl FnOnce() -> String) {
        if states == 0 {
            return;
        }

        let count = states as u64;
        self.stats.dropped_states += count;
        *self.metrics().lost_states.entry(loss.label()).or_default() += count;

        let unlogged = self
            .unlogged_losses
            .entry(loss)
            .or_insert_with(|| UnloggedLoss { states: 0, first_details: details() });
        unlogged.states += states;
    }

    /// Counts the states of `hand_over` that this host has left with `peer`.
    pub(crate) fn count_refused(&mut self, peer: &NodeId, states: usize) {
        self.metrics().refused_states += states as u64;
        let advice = "this replica stays unready, because a peer still uses `hand_over`; switch the previous release \
            to `keep_state` first, or set MEMBERLIST_ACCEPT_UNREADABLE_STATES=true to drop the states";
        self.warn(advice, peer);
    }

    pub(crate) fn log_losses(&mut self) {
        for (loss, UnloggedLoss { states, first_details }) in std::mem::take(&mut self.unlogged_losses) {
            // A node that stops alone logs all of its losses in one line.
            let is_logged_by_node =
                loss == Loss::NoSuccessor && self.cluster.upgrade().is_some_and(|node| stops_alone(&node));
            if is_logged_by_node {
                continue;
            }

            self.next_loss_log = clock::now() + LOSS_LOG_INTERVAL;
            tracing::warn!(
                node = %self.node_name,
                name = &*self.name,
                states,
                reason = loss.label(),
                details = first_details,
                "states of keyed actors were lost: {}",
                loss.advice()
            );
        }
    }

    /// Makes the current statistics visible, and logs the lost states if that is due.
    pub(crate) fn publish(&mut self) {
        self.was_ready |= self.stats.is_ready;

        let previous = std::mem::replace(&mut *self.published.lock(), self.stats);
        if self.stats != previous {
            self.add_to_metrics(&self.stats, &previous);
        }

        if !self.unlogged_losses.is_empty() && self.next_loss_log <= clock::now() {
            self.log_losses();
        }
    }

    /// Adds the change from `old` to `new` to the node's metrics. The values are not simply overwritten,
    /// because several hosts with the same name may share the metrics.
    fn add_to_metrics(&self, new: &KeyedStats, old: &KeyedStats) {
        let add_change = |metric: &mut u64, statistic: fn(&KeyedStats) -> u64| {
            *metric = (*metric + statistic(new)).saturating_sub(statistic(old));
        };
        let mut metrics = self.metrics();

        add_change(metrics.slots.entry("open").or_default(), |stats| stats.open_slots as u64);
        add_change(metrics.slots.entry("waiting").or_default(), |stats| stats.waiting_slots as u64);
        add_change(&mut metrics.keys, |stats| stats.keys as u64);
        add_change(&mut metrics.requests, |stats| stats.requests as u64);
        add_change(&mut metrics.states, |stats| stats.states as u64);
        add_change(&mut metrics.unprotected_states, |stats| stats.unprotected_states as u64);
        add_change(&mut metrics.backups, |stats| stats.backups as u64);
        add_change(&mut metrics.state_bytes, |stats| stats.state_bytes as u64);
        add_change(&mut metrics.percent_full, |stats| stats.percent_full as u64);
        add_change(&mut metrics.maybe_lost_slots, |stats| stats.maybe_lost_slots as u64);

        let mut add_events =
            |label, statistic| add_change(metrics.events.entry(label).or_default(), statistic);
        add_events("started", |stats| stats.started);
        add_events("failed_start", |stats| stats.failed_starts);
        add_events("panicked", |stats| stats.panics);
        add_events("moved", |stats| stats.moved);
        add_events("replaced", |stats| stats.replaced);
        add_events("stopped_late", |stats| stats.stopped_late);
        add_events("refused_request", |stats| stats.refused);
        add_events("overdue_request", |stats| stats.overdue_requests);
        add_events("register_error", |stats| stats.register_errors);
        add_events("lost_lease", |stats| stats.lost_leases);
        add_events("lost_host", |stats| stats.lost_hosts);
        add_events("refused_key", |stats| stats.refused_keys);
        add_events("failed_save", |stats| stats.failed_saves);
        add_events("lost_slot", |stats| stats.lost_slots);
        add_events("evicted_state", |stats| stats.evicted_states);
        add_events("unsaved_stop", |stats| stats.unsaved_stops);
        add_events("unreadable_state", |stats| stats.unreadable_states);
        add_events("erased_fields", |stats| stats.erased_fields);
        add_events("restarted", |stats| stats.restarts);
    }
}
