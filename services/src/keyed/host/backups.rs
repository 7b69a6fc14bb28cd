//! Connects the backups with the slots and the placement.

use std::sync::Arc;
use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::Cluster;

use super::{Host, Source};
use crate::keyed::backups::Backups;
use crate::keyed::backups::confirmations::Confirmation;
use crate::keyed::backups::sampling::Sample;
use crate::keyed::backups::store::Copies;
use crate::keyed::clock;
use crate::keyed::handoff::slot::Phase;
use crate::placement::hashing::HostId;

impl Host {
    pub(super) fn copies(&self) -> Option<&Arc<Copies>> {
        self.keys.shared.copies.as_ref()
    }

    /// Sends backups whenever the store reports work.
    pub(super) fn watch_store(&mut self, ctx: &mut Context<Self>) {
        let Some(copies) = self.copies().cloned() else { return };
        let has_work = async move {
            copies.has_work.notified().await;
            // The requests that have already arrived then share the batch.
            tokio::task::yield_now().await;
        };
        ctx.spawn(has_work.into_actor(self).map(|(), host, ctx| {
            host.send_backups(ctx);
            host.announce_late_states();
            host.watch_store(ctx);
        }));
    }

    /// Returns whether the hosts that are gone cannot be serving this host's slots on the other side of a
    /// partition, as far as this host can tell.
    fn may_be_alone(&self, now: Instant) -> bool {
        match &self.source {
            // During a pause, this host's peers may have left and handed its slots to hosts that it does not know.
            Source::View(_) => {
                let has_returned = self
                    .backups
                    .as_ref()
                    .is_some_and(|backups| backups.replication.was_recently_out_of_contact(now));
                let may_miss_hosts = !self.permit.may_begin() || has_returned && !self.knows_all_hosts();
                !may_miss_hosts && !self.partitions.is_newly_outnumbered(now)
            }
            Source::Lease(by_lease) => {
                let is_known = |host: &HostId| self.hosts.all.binary_search(host).is_ok();
                let placement = &by_lease.lease.placement;
                by_lease.lease.end.is_some() && placement.listed().all(|offer| is_known(&offer.host))
            }
        }
    }

    pub(super) fn is_held_back(&self) -> bool {
        self.backups.as_ref().is_some_and(|backups| backups.sampling.holds_back())
    }

    pub(super) fn sample_states(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        let Some(backups) = self.backups.as_mut().filter(|_| !self.reporter.borrow().was_ready) else {
            return;
        };
        if let Some(sample) =
            backups.sampling.advance(node, &self.hosts, &self.slots.me, &self.settings.state_types, now)
        {
            ctx.spawn(sample.into_actor(self).map(|sample, host, _| host.handle_sample(&sample)));
        }
    }

    fn handle_sample(&mut self, sample: &Sample) {
        let Some((backups, node)) = self.backups.as_mut().zip(self.inner.node.upgrade()) else { return };
        let has_failed = backups.sampling.receive(
            sample,
            &node,
            &self.keys.shared.notices,
            &mut self.reporter.borrow_mut(),
        );
        if has_failed && !self.hosts.competitors(&self.slots.me.node()).is_empty() {
            // The host may have made its offer while it knew of no other.
            self.set_offer(None);
        }
        self.advance_soon();
    }

    /// Performs the periodic work on backups.
    pub(super) fn protect(&mut self, now: Instant, ctx: &mut Context<Self>) {
        let may_be_alone = self.backups.is_some() && self.may_be_alone(now);
        let Some(backups) = &mut self.backups else { return };
        backups.set_closing(self.leaving.is_some(), &self.inner, &self.settings.name);

        let Backups { server, replication, .. } = backups;
        replication.may_be_alone = may_be_alone;
        if !self.permit.may_begin() {
            replication.out_of_contact_at = Some(now);
        }

        // A key that is busy on another host has no actor here, but is not idle.
        let may_expire = |slot| self.slots.phase(slot) == Phase::Open && !self.busy_keys.has_any_in(slot);
        server.copies.expire(may_expire, now);

        let is_detached =
            matches!(&self.source, Source::View(by_view) if by_view.is_detached || by_view.is_presumed_alone);
        let mut store = server.copies.lock();
        store.is_in_minority = is_detached || self.partitions.is_outnumbered();
        replication.tick(&store, self.slots.revision(), now);
        Copies::unlock(store);

        self.send_backups(ctx);
    }

    fn send_backups(&mut self, ctx: &mut Context<Self>) {
        let Some(Backups { server, replication, .. }) = &mut self.backups else { return };
        let Some(node) = self.inner.node.upgrade() else { return };
        let is_open = |slot| self.slots.phase(slot) == Phase::Open;
        let now = clock::now();

        let mut store = server.copies.lock();
        replication.fill_batches(&mut store, is_open, now);
        let mut deposed = std::mem::take(&mut store.deposed);
        deposed.retain(|slot| is_open(*slot) && !store.owns(*slot));
        let released = std::mem::take(&mut store.released);
        drop(store);

        for batch in replication.send_batches(&node, now) {
            ctx.spawn(
                fut::wrap_future(batch).map(|confirmation, host: &mut Self, _| host.confirm(&confirmation)),
            );
        }
        released.into_iter().for_each(|(caller, outcome)| caller.send(outcome));

        if !deposed.is_empty() {
            deposed.into_iter().for_each(|slot| self.slots.reopen(slot));
            self.take_steps(ctx);
            self.advance_soon();
        }
    }

    fn confirm(&mut self, confirmation: &Confirmation) {
        let Some(Backups { server, replication, .. }) = &mut self.backups else { return };
        replication.confirm(&server.copies, confirmation, &mut self.reporter.borrow_mut());
        if self.leaving.is_some() || self.busy_keys.awaited.awaits_backup() {
            self.advance_soon();
        }
    }
}
