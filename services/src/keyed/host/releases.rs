//! The previous owner's side of a handoff.
//!
//! The new owner of some slots asks this host to release them. This host responds with those slots that it can release
//! now. It notifies the new owner when to ask for the rest.

use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::internal::LibraryHandlers;
use actix_memberlist::{Cluster, Stopped, Subscription};

use super::{Host, PlacementSource};
use crate::keyed::clock;
use crate::keyed::handoff::busy_keys::late_state::Collect;
use crate::keyed::handoff::messages::{EarlyRelease, EarlyReleases, HostUpdate, Release, Releases};
use crate::placement::hashing::{HostId, Slot};
use crate::placement::offers::Hosting;

/// Registers the handlers for the messages between hosts, under the host's registration `number`.
pub(super) fn serve(node: &Cluster, number: u64, host: &Addr<Host>) -> [Result<Subscription, Stopped>; 4] {
    let library = LibraryHandlers(node);
    [
        library.serve_at::<Release>(number, host.clone().recipient()),
        library.serve_at::<EarlyRelease>(number, host.clone().recipient()),
        library.serve_at::<Collect>(number, host.clone().recipient()),
        library.serve_at::<HostUpdate>(number, host.clone().recipient()),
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

        // If the requester has seen a newer lease store version, this host might still open the slots.
        if version > self.placement_version() || self.permit.presence.is_revoked() {
            slots.clear();
        }
        // Do not report a slot as unused while its custody is in flight to this host.
        slots.retain(|slot| self.slots.has_custody(*slot) || !self.handoffs.is_expecting(*slot));
        let ready_slots = self.prepare_slots(slots, &from, now);

        let released = self.slots.release(&from, &ready_slots, max_bytes, now);
        if released.len() < requested_count {
            self.handoffs.add_waiting(from);
        }
        Releases(released)
    }

    /// Prepares slots for their release to `new_owner`, and returns those that are ready. In a planned move, a slot
    /// stops waiting for its slow actors.
    fn prepare_slots(&mut self, mut slots: Vec<Slot>, new_owner: &HostId, now: Instant) -> Vec<Slot> {
        // A host without a store could not keep the late changes of a kept state.
        let lacks_store = self.keeps_state() && self.hosts.without_store.contains(new_owner);
        let accepts_busy_keys = !lacks_store && self.settings.hosting != Hosting::Singleton;
        // After a partition without fencing, the new owner needs all states of a slot to resolve the conflicts.
        let may_conflict = !self.is_fenced() && self.partitions.was_split_from(&new_owner.node());
        let is_planned_move = self.permit.may_begin() && !may_conflict;

        slots.retain(|&slot| {
            if accepts_busy_keys && is_planned_move && self.slots.is_assigned_to(slot, new_owner) {
                self.leave_busy_keys_behind(slot, now);
            }
            self.slots.may_release(slot, new_owner) && (accepts_busy_keys || !self.busy_keys.has_any_in(slot))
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
