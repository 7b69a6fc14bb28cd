//! Derives a host's statistics and warnings from its state.

use std::fmt::Display;

use actix_memberlist::MemberState;

use super::{Host, PlacementSource};
use crate::keyed::clock;
use crate::keyed::handoff::partitions::Split;
use crate::keyed::handoff::slot::Phase;
use crate::keyed::reporting::loss::Loss;
use crate::keyed::reporting::stats::KeyedStats;
use crate::placement::offers::Hosts;

impl Host {
    /// Returns whether this host is included in the placement and has finished taking over all of its slots
    /// from their previous owners.
    pub(super) fn has_its_slots(&self) -> bool {
        let local_host = &self.slots.local_host;
        let is_placed = match &self.source {
            PlacementSource::View(by_view) => !by_view.is_detached && by_view.placement.lists(local_host),
            PlacementSource::Lease(by_lease) => {
                by_lease.lease.end.is_some() && by_lease.lease.placement.lists(local_host)
            }
        };
        is_placed && self.leaving.is_none() && self.slots.count(Phase::Waiting) == 0
    }

    /// Reports the actor states that were lost since the last call, and updates the host's statistics and
    /// metrics.
    pub(super) fn publish_stats(&mut self) {
        let is_standing_by = self.is_standing_by();
        let is_held_back = self.may_be_unable_to_read_states() || !self.paths.are_all_open();
        let is_ready = (is_standing_by || self.has_its_slots()) && !is_held_back;
        let cannot_read_states = self.refuses_handed_states
            || self.backups.as_ref().is_some_and(|backups| backups.sampling.has_failed());

        // The census counts the states in the store of `keep_state`.
        let census = self.shared_store().map_or_default(|shared_store| shared_store.lock().census());
        let percent_full = self.shared_store().map_or(0, |shared_store| shared_store.lock().percent_full());
        let maybe_lost_slots =
            self.shared_store().map_or(0, |shared_store| shared_store.lock().maybe_lost_slots(clock::now()));

        self.keys.shared.notices.report(&mut self.reporter.borrow_mut());
        self.report_evictions();
        let dropped_keys = std::mem::take(&mut self.slots.dropped_keys);
        let details = || "actors without a state were not restarted".into();
        self.reporter.borrow_mut().count_lost(Loss::NoSuccessor, dropped_keys, details);

        let newly_overdue = self.keys.load.overdue.take();
        let newly_refused = self.keys.load.refused.take();
        let mut reporter = self.reporter.borrow_mut();
        reporter.stats = KeyedStats {
            open_slots: self.slots.count(Phase::Open),
            waiting_slots: self.slots.count(Phase::Waiting),
            // A key can have both an actor and a kept state, so a sum would count it twice.
            keys: self.keys.len().max(census.owned),
            requests: self.keys.load.requests.load(),
            states: self.keys.shared.unsaved_actors.load() + census.alone,
            unprotected_states: census.unprotected,
            backups: census.backups,
            state_bytes: census.bytes,
            percent_full,
            maybe_lost_slots,
            is_ready,
            is_standing_by,
            cannot_read_states,
            overdue_requests: reporter.stats.overdue_requests + newly_overdue,
            refused: reporter.stats.refused + newly_refused,
            ..reporter.stats
        };
        reporter.publish();

        if newly_overdue > 0 {
            reporter.warn(
                "a keyed actor is still handling a request after its deadline",
                &"add a timeout to the calls that its handler makes",
            );
        }
    }

    fn report_evictions(&self) {
        let Some(shared_store) = self.shared_store() else { return };
        let evictions = std::mem::take(&mut shared_store.lock().evictions);
        if evictions > 0 {
            self.reporter.borrow_mut().stats.evicted_states += evictions;
            self.warn(
                "untouched states of keyed actors were evicted",
                &"the host has reached a limit, or cannot read them",
            );
        }
    }

    /// Logs and counts the hosts whose nodes have died or restarted since the `previous` list of hosts. Also records
    /// each of them as a sign of a possible partition.
    pub(super) fn report_lost_hosts(&mut self, previous: &Hosts) {
        if !self.keeps_state() {
            return;
        }
        let Some(node) = self.registry.node.upgrade() else { return };

        for offer in &previous.offers {
            let is_still_listed = self.hosts.all.binary_search(&offer.host).is_ok();
            if is_still_listed {
                continue;
            }

            let id = offer.host.node();
            let view = node.view();
            let has_crashed =
                view.get(id.name()).is_none_or(|member| member.id != id || member.state == MemberState::Dead);
            let is_this_node = id.name() == view.local().name();
            if has_crashed && !is_this_node {
                // The node may only be on the other side of a partition.
                let split = Split::of(&node, &previous.offers);
                self.partitions.record_loss(id.clone(), split, clock::now());
                self.reporter.borrow_mut().stats.lost_hosts += 1;
                self.warn("a host of keyed actors failed, so its keys continue from their backups", &id);
            }
        }
    }

    pub(super) fn warn(&self, problem: &'static str, cause: &dyn Display) {
        self.reporter.borrow_mut().warn(problem, cause);
    }

    /// Publishes the last statistics of a host that has stopped.
    pub(super) fn publish_final_stats(&mut self) {
        self.publish_stats();

        let mut reporter = self.reporter.borrow_mut();
        reporter.stats = KeyedStats {
            open_slots: 0,
            waiting_slots: 0,
            keys: 0,
            requests: 0,
            states: 0,
            unprotected_states: 0,
            backups: 0,
            state_bytes: 0,
            percent_full: 0,
            maybe_lost_slots: 0,
            is_ready: false,
            is_standing_by: false,
            refused: reporter.stats.refused + self.keys.load.refused.take(),
            ..reporter.stats
        };
        reporter.publish();
        reporter.log_losses();
    }
}
