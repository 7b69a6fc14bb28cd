//! The previous owner's side of a handoff.
//!
//! The new owner of some slots asks this host to release them. This host responds with those slots that it can release
//! now, and with their actor states. It notifies the new owner when to ask for the rest.

use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::internal::LibraryHandlers;
use actix_memberlist::{Cluster, Stopped, Subscription};

use super::{Host, PlacementSource};
use crate::keyed::clock;
use crate::keyed::handoff::busy_keys::late_state::Collect;
use crate::keyed::handoff::messages::{
    EarlyRelease, EarlyReleases, HostUpdate, Release, Releases, StatesRefused,
};
use crate::keyed::handoff::slot::conflict::Winner;
use crate::placement::hashing::{HostId, Slot};
use crate::placement::offers::Hosting;

/// Registers the handlers for the messages between hosts, under the host's registration `number`.
pub(super) fn serve(node: &Cluster, number: u64, host: &Addr<Host>) -> [Result<Subscription, Stopped>; 5] {
    let library = LibraryHandlers(node);
    [
        library.serve_at::<Release>(number, host.clone().recipient()),
        library.serve_at::<EarlyRelease>(number, host.clone().recipient()),
        library.serve_at::<Collect>(number, host.clone().recipient()),
        library.serve_at::<HostUpdate>(number, host.clone().recipient()),
        library.serve_at::<StatesRefused>(number, host.clone().recipient()),
    ]
}

impl Host {
    /// Releases those of the requested slots that are ready. If any remain, the sender is notified later.
    fn release(&mut self, request: EarlyRelease, ctx: &mut Context<Self>) -> Releases {
        let Release { from, number: version, mut slots, max_bytes } = request.release;
        let now = clock::now();
        let requested_count = slots.len();

        self.learn_placement_version(version);
        // A peer is taking over slots, so this host stops waiting for peers to learn of a withdrawn offer.
        if let PlacementSource::View(by_view) = &mut self.source {
            by_view.withdrawal_known_at = None;
        }
        // Only a slot that this host has given up can be released, so the placement is updated first.
        self.advance(ctx);

        if !self.may_release_slots(version, now) {
            slots.clear();
        }
        // Do not report a slot as empty while its states are in flight to this host.
        slots.retain(|slot| self.slots.has_custody(*slot) || !self.handoffs.is_expecting(*slot));
        let ready_slots = self.prepare_slots(slots, &from, request.has_store, now);

        let released = self.slots.release(&from, &ready_slots, max_bytes, now);
        if released.len() < requested_count {
            self.handoffs.add_waiting(from);
        }
        Releases(released)
    }

    /// Returns whether any slot may be released to a host that has seen the given lease store version.
    fn may_release_slots(&self, requester_version: u64, now: Instant) -> bool {
        // If the requester has seen a newer lease store version than this host, this host might still open
        // the slots, so it must not release them yet.
        if requester_version > self.placement_version() || self.permit.presence.is_revoked() {
            return false;
        }

        // At the end of a leave, it is too late to send states.
        self.held_states() == 0 || self.leaving.as_ref().is_none_or(|leaving| leaving.may_send_states(now))
    }

    /// Prepares slots for their release to `new_owner`, and returns those that are ready. In a planned move, a slot
    /// stops waiting for its slow actors. If the new owner has no store, the slot's kept states are moved into the
    /// handoff.
    fn prepare_slots(
        &mut self,
        mut slots: Vec<Slot>,
        new_owner: &HostId,
        new_owner_has_store: bool,
        now: Instant,
    ) -> Vec<Slot> {
        // A new owner without a store needs the kept states in the response.
        let needs_export = self.keeps_state() && !new_owner_has_store;
        let accepts_busy_keys = !needs_export && self.settings.hosting != Hosting::Singleton;
        // After a partition without fencing, the new owner needs all states of a slot to resolve the conflicts.
        // `UnpausedHost` is the result if this host knows of no partition.
        let may_conflict =
            !self.is_fenced() && self.partitions.winner(&new_owner.node()) != Winner::UnpausedHost;
        let is_planned_move = self.permit.may_begin() && !may_conflict;

        slots.retain(|&slot| {
            if accepts_busy_keys && is_planned_move && self.slots.is_assigned_to(slot, new_owner) {
                self.leave_busy_keys_behind(slot, now);
            }
            if !self.slots.may_release(slot, new_owner) {
                return false;
            }
            if !accepts_busy_keys && self.busy_keys.has_any_in(slot) {
                return false;
            }
            if needs_export { self.export_states(slot) } else { true }
        });
        slots
    }
}

/// Responds to the ping of a host that is about to resign.
impl Handler<Release> for Host {
    type Result = Releases;

    fn handle(&mut self, _: Release, _: &mut Context<Self>) -> Releases {
        Releases(Vec::new())
    }
}

impl Handler<EarlyRelease> for Host {
    type Result = EarlyReleases;

    fn handle(&mut self, request: EarlyRelease, ctx: &mut Context<Self>) -> EarlyReleases {
        let releases = self.release(request, ctx);

        let Releases(released_slots) = &releases;
        let busy_keys = released_slots
            .iter()
            .flat_map(|released| self.busy_keys.of_slot(released.slot, &self.slots.local_host))
            .collect();
        EarlyReleases::new(releases, busy_keys, clock::now())
    }
}
