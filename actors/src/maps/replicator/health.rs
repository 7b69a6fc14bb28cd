//! The metrics and warnings of one shared map.

use std::time::Duration;

use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::Name;

use super::replication::Replication;
use crate::maps::job::Turn;
use crate::runtime::{LogLine, log, logs};

/// How long a peer's copy of the map must differ from this node's copy before a warning is logged.
const DIFFERENCE_WARNING_DELAY: Duration = Duration::from_secs(60);

impl Replication {
    /// Updates the map's metrics. Logs a warning if the map is nearly full, or if a peer's copy has differed
    /// for too long.
    pub(super) fn report_health(&self, turn: &mut Turn) {
        self.warn_if_nearly_full();
        let differing = self.differing_holders(turn);
        let without_ttl = self.nodes_without_ttl();

        let mut health = lock(&self.core.local.health);
        let has_new_difference = differing.iter().any(|holder| !health.differing_holders.contains(holder));
        health.holders = self.core.holders.borrow().members().count() as u64;
        health.holders_without_ttl = without_ttl;
        health.differing_holders.clone_from(&differing);
        drop(health);

        if has_new_difference {
            let name = &*self.core.local.name;
            let holders = logs::names(&differing);
            let line = LogLine::MapDiffers.of(self.core.subject());
            log!(
                self.core.node.core, line, warn[SharedMap], name, %holders,
                "copies of a shared value have differed for over a minute"
            );
        }
    }

    /// Logs a warning each time that the map grows to 80 % of its budget.
    fn warn_if_nearly_full(&self) {
        let used = self.core.local.budget_needed(&self.core.local.contents());
        let budget = self.core.local.budget();
        let is_nearly_full = used >= budget - budget / 5;

        if is_nearly_full && !self.is_nearly_full.get() {
            let name = &*self.core.local.name;
            let line = LogLine::MapNearlyFull.of(self.core.subject());
            log!(
                self.core.node.core,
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
        for (id, holder) in self.core.holders.borrow().members() {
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
        let holders = self.core.holders.borrow();
        let has_local_ttl = self.core.local.options.ttl.is_some();
        let has_any_ttl = has_local_ttl || holders.all.values().any(|holder| holder.has_ttl == Some(true));
        if !has_any_ttl {
            return Vec::new();
        }

        let mut names: Vec<_> = holders
            .members()
            .filter(|(_, holder)| holder.has_ttl == Some(false))
            .map(|(id, _)| id.shared_name().clone())
            .collect();
        if !has_local_ttl {
            let local_name = self.core.node.core.view.borrow().local().id.shared_name().clone();
            names.push(local_name);
        }
        names
    }
}
