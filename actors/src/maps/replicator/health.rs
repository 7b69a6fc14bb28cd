//! The metrics and warnings of one map.

use std::time::Duration;

use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::{Name, NodeId};

use super::holders::Holder;
use super::job::Turn;
use super::replication::Replication;
use super::writes::Merged;
use crate::metrics::DropReason;
use crate::public_types::MissingReason;
use crate::runtime::{LogLine, Subject, log, logs};

/// How long a peer's copy of the map must differ from this node's copy before a warning is logged.
const MAX_DIFFERENCE: Duration = Duration::from_secs(60);

impl Replication {
    /// Updates the map's metrics. Logs a warning if the map is nearly full, or if a peer's copy has differed
    /// for too long.
    pub(super) fn report(&self, turn: &mut Turn) {
        let (name, holders) = (&*self.replica.name, self.holders.borrow());
        let (used, budget) = (self.replica.budget_needed(&self.replica.contents()), self.replica.budget());
        let is_nearly_full = used >= budget - budget / 5;
        if is_nearly_full && !self.is_nearly_full.get() {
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

        let names = |is_named: &mut dyn FnMut(&Holder) -> bool| -> Vec<Name> {
            let named = holders.all.iter().filter(|(_, holder)| holder.is_member() && is_named(holder));
            named.map(|(id, _)| id.shared_name().clone()).collect()
        };
        let differing = names(&mut |holder| {
            let since = holder.lacks_writes_since.into_iter().chain(holder.pulls_fail_since).min();
            since.is_some_and(|since| turn.has_reached(since + MAX_DIFFERENCE))
        });
        let has_ttl = self.replica.options.ttl.is_some();
        let mut without_ttl = Vec::new();
        if has_ttl || holders.all.values().any(|holder| holder.has_ttl == Some(true)) {
            without_ttl = names(&mut |holder| holder.is_legacy || holder.has_ttl == Some(false));
            without_ttl
                .extend((!has_ttl).then(|| self.node.core.view.borrow().local().id.shared_name().clone()));
        }

        let mut health = lock(&self.replica.health);
        let is_new = differing.iter().any(|holder| !health.differing_holders.contains(holder));
        health.holders = holders.all.values().filter(|holder| holder.is_member()).count() as u64;
        health.holders_without_ttl = without_ttl;
        health.differing_holders.clone_from(&differing);
        drop(health);
        if is_new {
            let (line, holders) = (LogLine::MapDiffers.of(self.subject()), logs::names(&differing));
            log!(
                self.node.core, line, warn[SharedMap], name, %holders,
                "copies of a shared value have differed for over a minute"
            );
        }
    }

    pub(super) fn report_refusals(&self, from: &NodeId, merged: Merged) {
        let Some(reason) = merged.refusal() else { return };
        let counters = &self.node.core.counters;
        counters.drop_many(DropReason::Unshared, merged.without_room + merged.oversized);
        counters.drop_many(DropReason::DeferredWrite, merged.deferred);
        counters.drop_many(DropReason::ExpiredWrite, merged.expired);
        let refused = merged.without_room + merged.oversized + merged.deferred + merged.expired;
        let (name, peer) = (&*self.replica.name, logs::node(from));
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

    pub(super) fn subject(&self) -> Subject {
        Subject::Map(self.replica.name.clone(), None)
    }

    pub(super) fn subject_with(&self, peer: &NodeId) -> Subject {
        Subject::Map(self.replica.name.clone(), Some(peer.shared_name().clone()))
    }
}
