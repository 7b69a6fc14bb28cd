//! Publishes and withdraws a host's offer.
//!
//! A replica that is starting, drained or shutting down is [ineligible](crate::eligibility) for work. Its host
//! makes an offer only if no host in a better state competes with it.

use std::sync::Arc;
use std::time::Duration;

use super::{Host, OnLeave, PlacementSource};
use crate::eligibility::{self, Standing};
use crate::keyed::handoff::slot::Phase;
use crate::placement::offers::offer_record;
use crate::registry::registration::Registration;

impl Host {
    pub(super) fn update_standing(&mut self) {
        self.standing = eligibility::standing(&self.registry, |state| self.hosts.competitors(&state.id));
    }

    pub(super) fn has_offer(&self) -> bool {
        self.permit.presence.entries().as_ref().is_some_and(|entries| entries.offer.is_some())
    }

    /// Returns whether this host leaves the slots to other hosts, because its replica is ineligible, or may be unable
    /// to reach those hosts or to read the states.
    pub(super) fn defers_to_peers(&self) -> bool {
        // The owner of a scheduled job gives the job up itself, between two runs.
        let owns_scheduled_job =
            self.settings.on_leave == OnLeave::KeepLease && self.slots.count(Phase::Elsewhere) == 0;
        if owns_scheduled_job {
            return false;
        }

        // A host that may be unable to read the states makes no offer while a peer can serve the keys.
        let has_other_offers = !self.hosts.offers.is_empty();
        if self.may_be_unable_to_read_states() && !self.has_offer() && has_other_offers {
            return true;
        }
        if self.awaits_paths() {
            return true;
        }

        match self.standing {
            Standing::Eligible | Standing::Best => false,
            // Moving slots between equals would gain nothing, so an existing offer stays, and no new one is made.
            Standing::Tied => !self.has_offer(),
            Standing::Outranked => true,
        }
    }

    /// Returns whether this host could own slots, and has none only because it [defers](Self::defers_to_peers).
    pub(super) fn is_standing_by(&self) -> bool {
        let could_host = match &self.source {
            PlacementSource::View(by_view) => !by_view.is_detached,
            PlacementSource::Lease(by_lease) => by_lease.lease.end.is_some(),
        };
        could_host && self.leaving.is_none() && self.defers_to_peers()
    }

    /// Returns whether the local registry has the entries of all members, and this host has read the latest ones.
    pub(super) fn knows_all_hosts(&self) -> bool {
        let alive_members = self.registry.node.upgrade().map_or(0, |node| node.view().alive_count());
        let state = self.registry.read();
        self.has_synced_registry()
            && state.table.member_count() >= alive_members
            && !state.table.may_lack_entries()
            && !self.has_unread_host_changes()
    }

    /// Returns whether this node has received the registry entries of its peers.
    pub(super) fn has_synced_registry(&self) -> bool {
        *self.registry.is_complete.borrow()
    }

    pub(super) fn has_unread_host_changes(&self) -> bool {
        self.hosts_changed.has_changed().unwrap_or(false)
    }

    /// Publishes the offer with the given lease duration. Withdraws the offer instead if the host must not have one.
    pub(super) fn offer_if_allowed(&mut self, lease: Duration) {
        if self.may_offer() {
            self.publish_offer(lease);
        } else {
            self.withdraw_offer();
        }
    }

    fn may_offer(&self) -> bool {
        if self.leaving.is_some() || self.defers_to_peers() {
            return false;
        }

        // Until an ineligible host knows all hosts, it cannot tell that it has no better competitor.
        let may_have_better_competitor =
            self.standing == Standing::Best && !self.has_offer() && !self.knows_all_hosts();
        if may_have_better_competitor {
            return false;
        }

        // The watchdog may have withdrawn the offer because a worker thread is blocked, while the host's own thread
        // runs.
        !self.permit.presence.is_offer_withdrawn()
    }

    /// Publishes the offer unless it exists, and reloads the list of hosts so that it includes the offer.
    fn publish_offer(&mut self, lease: Duration) {
        let mut entries_guard = self.permit.presence.entries();
        let Some(entries) = entries_guard.as_mut() else { return };
        if entries.offer.is_some() {
            return;
        }

        let record = offer_record(&self.settings.name, &self.slots.local_host, lease);
        let is_connected = Arc::new(|| true);
        match Registration::register_shared(&self.registry, record, is_connected, None, |_, _| Ok(None)) {
            Ok(offer) => {
                entries.offer = Some(offer);
                drop(entries_guard);
            }
            Err(error) => {
                drop(entries_guard);
                self.warn("this node cannot offer to host keyed actors", &error);
            }
        }
        self.reload_hosts();
    }

    /// Withdraws the offer if it exists, and then reloads the list of hosts.
    pub(super) fn withdraw_offer(&mut self) {
        let mut entries_guard = self.permit.presence.entries();
        let Some(entries) = entries_guard.as_mut() else { return };
        if entries.offer.is_none() {
            return;
        }

        entries.offer = None;
        drop(entries_guard);
        self.reload_hosts();
    }
}
