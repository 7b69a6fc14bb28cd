//! The previous owner's side of a handoff: the responses to release requests.

use actix::prelude::*;
use actix_memberlist::internal::LibraryHandlers;
use actix_memberlist::{Cluster, Stopped, Subscription};

use super::{Host, Source};
use crate::keyed::clock;
use crate::keyed::handoff::busy_keys::late_state::Collect;
use crate::keyed::handoff::messages::{
    EarlyRelease, EarlyReleases, HostUpdate, Release, Releases, StatesRefused, TypedRelease, TypedReleases,
};
use crate::keyed::handoff::slot::conflict::Winner;
use crate::placement::offers::Hosting;

/// Registers the handlers for the messages between hosts.
pub(super) fn serve(node: &Cluster, number: u64, host: &Addr<Host>) -> [Result<Subscription, Stopped>; 6] {
    let library = LibraryHandlers(node);
    [
        library.serve_at::<Release>(number, host.clone().recipient()),
        library.serve_at::<TypedRelease>(number, host.clone().recipient()),
        library.serve_at::<EarlyRelease>(number, host.clone().recipient()),
        library.serve_at::<Collect>(number, host.clone().recipient()),
        library.serve_at::<HostUpdate>(number, host.clone().recipient()),
        library.serve_at::<StatesRefused>(number, host.clone().recipient()),
    ]
}

/// What the sender of a release request supports.
#[derive(Clone, Copy, Default)]
struct Requester {
    waits_for_busy_keys: bool,
    has_store: bool,
}

impl Host {
    fn release(&mut self, request: Release, requester: Requester, ctx: &mut Context<Self>) -> Releases {
        let Release { from, number, mut slots, max_bytes } = request;
        let now = clock::now();
        let wanted = slots.len();
        self.learn_number(number);
        if let Source::View(by_view) = &mut self.source {
            by_view.announced = None;
        }
        self.advance(ctx);
        // If the requester has seen a newer lease store version than this host, this host might still open
        // the slots, so it must not release them yet.
        let may_release = number <= self.number()
            && !self.permit.presence.is_revoked()
            && (self.held_states() == 0
                || self.leaving.as_ref().is_none_or(|leaving| leaving.may_send_states(now)));
        // Do not report a slot as empty while its states are in flight to this host.
        slots.retain(|slot| {
            may_release && (self.slots.has_custody(*slot) || !self.handoffs.is_expecting(*slot))
        });
        let exports = self.backups.is_some() && !requester.has_store;
        let takes_busy_keys =
            requester.waits_for_busy_keys && !exports && self.settings.hosting != Hosting::Job;
        // After a partition without fencing, the new owner needs all states of a slot to resolve the conflicts.
        let may_conflict = matches!(self.source, Source::View(_))
            && self.partitions.winner(&from.node()) != Winner::Unpaused;
        let is_planned = self.permit.may_begin() && !may_conflict;
        slots.retain(|slot| {
            if takes_busy_keys && is_planned && self.slots.is_assigned_to(*slot, &from) {
                self.leave_busy_keys_behind(*slot, now);
            }
            self.slots.may_release(*slot, &from)
                && (takes_busy_keys || !self.busy_keys.has_any_in(*slot))
                && (!exports || self.export(*slot))
        });
        let released = self.slots.release(&from, &slots, max_bytes, now);
        if released.len() < wanted {
            self.handoffs.add_waiting(from);
        }
        Releases(released)
    }
}

impl Handler<Release> for Host {
    type Result = Releases;

    fn handle(&mut self, request: Release, ctx: &mut Context<Self>) -> Releases {
        self.release(request, Requester::default(), ctx)
    }
}

impl Handler<TypedRelease> for Host {
    type Result = TypedReleases;

    fn handle(&mut self, TypedRelease(request): TypedRelease, ctx: &mut Context<Self>) -> TypedReleases {
        self.release(request, Requester::default(), ctx).into()
    }
}

impl Handler<EarlyRelease> for Host {
    type Result = EarlyReleases;

    fn handle(
        &mut self,
        EarlyRelease { release, has_store }: EarlyRelease,
        ctx: &mut Context<Self>,
    ) -> EarlyReleases {
        let releases = self.release(release, Requester { waits_for_busy_keys: true, has_store }, ctx);
        let busy =
            releases.0.iter().flat_map(|released| self.busy_keys.of_slot(released.slot, &self.slots.me));
        let busy = busy.collect();
        EarlyReleases::new(releases, busy, clock::now())
    }
}
