//! The metrics and warnings of one shared map. A *holder* is another member that has the map open.

use std::time::Duration;

use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::{Name, NodeId};

use super::replication::Replication;
use crate::maps::job::Turn;
use crate::maps::local_map::writes::Merged;
use crate::metrics::DropReason;
use crate::public_types::MissingReason;
use crate::runtime::{LogLine, Subject, log, logs};

/// How long a peer's copy of the map must differ from this node's copy before a warning is logged.
const DIFFERENCE_WARNING_DELAY: Duration = Duration::from_secs(60);

impl Replication {
    /// Updates the map's metrics. Logs a warning if the map is nearly full, or if a peer's copy has differed
    /// for too long.
    pub(super) fn report_health(&self, turn: &mut Turn) {
        self.warn_if_nearly_full();
        let differing = self.differing_holders(turn);
        let without_ttl = self.nodes_without_ttl();

        let mut health = lock(&self.local_map.health);
        let has_new_difference = differing.iter().any(|holder| !health.differing_holders.contains(holder));
        health.holders = self.holders.borrow().members().count() as u64;
        health.holders_without_ttl = without_ttl;
        health.differing_holders.clone_from(&differing);
        drop(health);

        if has_new_difference {
            let name = &*self.local_map.name;
            let holders = logs::names(&differing);
            let line = LogLine::MapDiffers.of(self.subject());
            log!(
                self.node.core, line, warn[SharedMap], name, %holders,
                "copies of a shared value have differed for over a minute"
            );
        }
    }

    /// Logs a warning each time that the map grows to 80 % of its budget.
    fn warn_if_nearly_full(&self) {
        let used = self.local_map.budget_needed(&self.local_map.contents());
        let budget = self.local_map.budget();
        let is_nearly_full = used >= budget - budget / 5;

        if is_nearly_full && !self.is_nearly_full.get() {
            let name = &*self.local_map.name;
            let line = LogLine::MapNearlyFull.of(self.subject());
            log!(
                self.node.core,
                line,
                warn[SharedMap],
                name,
                used,
                budget,
                "shared value has reached 80 % of its budget"
            );
        }
        self.is_nearly_full.set(is_nearly_full);
    }

    /// Returns the holders with which replication has been failing for [`DIFFERENCE_WARNING_DELAY`], in either
    /// direction.
    fn differing_holders(&self, turn: &mut Turn) -> Vec<Name> {
        let mut names = Vec::new();
        for (id, holder) in self.holders.borrow().members() {
            let failure_times = [holder.lacks_writes_since, holder.pulls_fail_since];
            let Some(failing_since) = failure_times.into_iter().flatten().min() else { continue };
            if turn.is_due_or_wake_at(failing_since + DIFFERENCE_WARNING_DELAY) {
                names.push(id.shared_name().clone());
            }
        }
        names
    }

    /// If some copy of the map has a TTL, returns the nodes whose copies have none. This node may be one of them.
    fn nodes_without_ttl(&self) -> Vec<Name> {
        let holders = self.holders.borrow();
        let has_local_ttl = self.local_map.options.ttl.is_some();
        let has_any_ttl = has_local_ttl || holders.all.values().any(|holder| holder.has_ttl == Some(true));
        if !has_any_ttl {
            return Vec::new();
        }

        // A legacy holder runs version 0.1.2, which has no TTLs.
        let mut names: Vec<_> = holders
            .members()
            .filter(|(_, holder)| holder.is_legacy || holder.has_ttl == Some(false))
            .map(|(id, _)| id.shared_name().clone())
            .collect();
        if !has_local_ttl {
            let local_name = self.node.core.view.borrow().local().id.shared_name().clone();
            names.push(local_name);
        }
        names
    }

    /// Counts and logs the writes of peer `from` that this copy has refused.
    pub(super) fn report_refusals(&self, from: &NodeId, merged: Merged) {
        let Some(reason) = merged.refusal() else { return };
        let counters = &self.node.core.counters;
        counters.count_drops(DropReason::Unshared, merged.without_room + merged.oversized);
        counters.count_drops(DropReason::DeferredWrite, merged.deferred);
        counters.count_drops(DropReason::ExpiredWrite, merged.expired);

        let refused = merged.without_room + merged.oversized + merged.deferred + merged.expired;
        let name = &*self.local_map.name;
        let peer = logs::node(from);
        let line = LogLine::MapRefused.of(self.subject_with(from));
        // Only a full map has a finding of its own in `doctor`.
        if reason == MissingReason::Full {
            log!(
                self.node.core, line, warn[SharedMap], name, %peer, refused, %reason,
                "writes to a shared value were refused"
            );
        } else {
            log!(self.node.core, line, warn, name, %peer, refused, %reason, "writes to a shared value were refused");
        }
    }

    /// Returns the subject of a log line about this map.
    pub(super) fn subject(&self) -> Subject {
        Subject::Map(self.local_map.name.clone(), None)
    }

    /// Returns the subject of a log line about this map and one peer.
    pub(super) fn subject_with(&self, peer: &NodeId) -> Subject {
        Subject::Map(self.local_map.name.clone(), Some(peer.shared_name().clone()))
    }
}
