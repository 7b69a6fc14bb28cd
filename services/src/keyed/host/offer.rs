//! Publishes and withdraws a host's offer, the registry entry that announces that the host is ready to own
//! slots.

use std::sync::Arc;
use std::time::Duration;

use super::{Host, OnLeave, Source};
use crate::eligibility::{self, Standing};
use crate::keyed::handoff::slot::Phase;
use crate::placement::offers::offer_record;
use crate::registry::registration::Registration;

impl Host {
    pub(super) fn update_standing(&mut self) {
        self.standing = eligibility::standing(&self.inner, |state| self.hosts.competitors(&state.id));
    }

    pub(super) fn has_offer(&self) -> bool {
        self.permit.presence.entries().as_ref().is_some_and(|entries| entries.offer.is_some())
    }

    /// Returns whether this host leaves the slots to other hosts, because its replica is ineligible or may be unable
    /// to read the states.
    pub(super) fn gives_way(&self) -> bool {
        // The owner of a scheduled job gives the job up itself, between two runs.
        if self.settings.on_leave == OnLeave::KeepLease && self.slots.count(Phase::Elsewhere) == 0 {
            return false;
        }
        if self.is_held_back() && !self.has_offer() && !self.hosts.offers.is_empty() {
            return true;
        }
        match self.standing {
            Standing::Eligible | Standing::Best => false,
            // Moving slots between equals would gain nothing.
            Standing::Tied => !self.has_offer(),
            Standing::Outranked => true,
        }
    }

    /// Returns whether this host could own slots, and has none only because it [gives way](Self::gives_way).
    pub(super) fn is_standing_by(&self) -> bool {
        let could_host = match &self.source {
            Source::View(by_view) => !by_view.is_detached,
            Source::Lease(by_lease) => by_lease.lease.end.is_some(),
        };
        could_host && self.leaving.is_none() && self.gives_way()
    }

    /// Returns whether the local registry has the entries of all members. Until then, an ineligible host cannot
    /// tell that it has no better competitor.
    pub(super) fn knows_all_hosts(&self) -> bool {
        let members = self.inner.node.upgrade().map_or(0, |node| node.view().alive_count());
        let registry = &self.inner.read().registry;
        *self.inner.complete.borrow()
            && registry.members() >= members
            && !registry.may_lack_entries()
            && !self.hosts_changed.has_changed().unwrap_or(false)
    }

    /// Publishes the offer. Withdraws it instead if `lease` is `None`, or if the host is leaving or gives way.
    pub(super) fn set_offer(&mut self, lease: Option<Duration>) {
        let is_sure = || self.standing != Standing::Best || self.has_offer() || self.knows_all_hosts();
        let lease = lease.filter(|_| self.leaving.is_none() && !self.gives_way() && is_sure());
        let presence = self.permit.presence.clone();
        // A worker thread can be blocked while the host's own thread runs.
        let lease = lease.filter(|_| !presence.is_skipped());
        let mut guard = presence.entries();
        let Some(entries) = guard.as_mut().filter(|entries| entries.offer.is_some() != lease.is_some())
        else {
            return;
        };
        let offer = lease.map(|lease| offer_record(&self.settings.name, &self.slots.me, lease));
        let enter =
            |record| Registration::enter(&self.inner, record, Arc::new(|| true), None, |_, _| Ok(None));
        let entered = offer.map(enter).transpose().map(|offer| entries.offer = offer);
        drop(guard);
        if let Err(error) = entered {
            self.warn("this node cannot offer to host keyed actors", &error);
        }
        self.read_hosts();
    }
}
