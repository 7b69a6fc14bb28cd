//! The host's periodic work for `keep_state`: it sends backups, expires states, and samples the states of its peers.
//!
//! The states are in the node's [`SharedStore`]. A response normally waits until a second store has confirmed the
//! changes before it.

use std::sync::Arc;
use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::Cluster;

use super::{Host, PlacementSource};
use crate::keyed::backups::Backups;
use crate::keyed::backups::confirmations::Confirmation;
use crate::keyed::backups::sampling::Sample;
use crate::keyed::backups::store::SharedStore;
use crate::keyed::clock;
use crate::keyed::handoff::slot::Phase;
use crate::placement::hashing::{HostId, Slot};

impl Host {
    /// Returns the node's store, or `None` if the actors do not use `keep_state`.
    pub(super) fn shared_store(&self) -> Option<&Arc<SharedStore>> {
        self.keys.shared.store.as_ref()
    }

    pub(super) fn keeps_state(&self) -> bool {
        self.backups.is_some()
    }

    /// Sends backups whenever the store reports work.
    pub(super) fn watch_store(&mut self, ctx: &mut Context<Self>) {
        let Some(shared_store) = self.shared_store().cloned() else { return };
        let has_work = async move {
            shared_store.has_work.notified().await;
            // Yielding lets the requests that have already arrived share one batch of backups.
            tokio::task::yield_now().await;
        };

        ctx.spawn(has_work.into_actor(self).map(|(), host, ctx| {
            host.send_backups(ctx);
            host.announce_late_states();
            host.watch_store(ctx);
        }));
    }

    /// Updates what the store knows about the host's situation, expires states, and sends the pending backups.
    pub(super) fn maintain_backups(&mut self, now: Instant, ctx: &mut Context<Self>) {
        // Computed first, because `backups` borrows the host.
        let may_serve_without_backup = self.keeps_state() && self.may_serve_without_backup(now);
        let Some(backups) = &mut self.backups else { return };
        backups.set_closing(self.leaving.is_some(), &self.registry, &self.settings.name);

        let Backups { server, replication, .. } = backups;
        replication.may_serve_without_backup = may_serve_without_backup;
        if !self.permit.may_begin() {
            replication.out_of_contact_at = Some(now);
        }

        // A key that is busy on another host has no actor here, but is not idle.
        let may_expire = |slot| self.slots.phase(slot) == Phase::Open && !self.busy_keys.has_any_in(slot);
        server.store.expire(may_expire, now);

        // A host that has not joined or is cut off may be running beside a cluster, so its changes must lose in a
        // merge.
        let has_not_joined = match &self.source {
            PlacementSource::View(by_view) => by_view.is_detached || by_view.is_presumed_alone,
            PlacementSource::Lease(_) => false,
        };
        let mut store = server.store.lock();
        store.is_in_minority = has_not_joined || self.paths.has_blocked() || self.partitions.is_outnumbered();
        replication.tick(&store, self.slots.revision(), now);
        SharedStore::unlock(store);

        self.send_backups(ctx);
    }

    /// Returns whether responses may leave without a backup if no other store exists. They must not while the
    /// missing hosts may be serving this host's slots on the other side of a partition.
    fn may_serve_without_backup(&self, now: Instant) -> bool {
        match &self.source {
            PlacementSource::View(_) => {
                let was_out_of_contact = self
                    .backups
                    .as_ref()
                    .is_some_and(|backups| backups.replication.was_recently_out_of_contact(now));
                // During a pause, this host's peers may have left and handed its slots to hosts that it does not know.
                let may_miss_hosts =
                    !self.permit.may_begin() || (was_out_of_contact && !self.knows_all_hosts());
                !may_miss_hosts && !self.partitions.is_newly_outnumbered(now)
            }
            PlacementSource::Lease(by_lease) => {
                // A host that the lease store lists, but the registry lacks, may be on the other side.
                let has_lease = by_lease.lease.end.is_some();
                let is_in_registry = |host: &HostId| self.hosts.all.binary_search(host).is_ok();
                has_lease && by_lease.lease.placement.listed().all(|offer| is_in_registry(&offer.host))
            }
        }
    }

    /// Sends the pending backups, and the responses that need not wait any longer. Also pauses the slots that the
    /// store has lost to a peer.
    fn send_backups(&mut self, ctx: &mut Context<Self>) {
        let Some(Backups { server, replication, .. }) = &mut self.backups else { return };
        let Some(node) = self.registry.node.upgrade() else { return };
        let is_open = |slot| self.slots.phase(slot) == Phase::Open;
        let now = clock::now();

        let mut store = server.store.lock();
        replication.fill_batches(&mut store, is_open, now);
        let mut slots_claimed_by_peers = std::mem::take(&mut store.claimed_by_peers);
        slots_claimed_by_peers.retain(|slot| is_open(*slot) && !store.owns(*slot));
        let safe_responses = std::mem::take(&mut store.safe_responses);
        drop(store);

        for batch in replication.send_batches(&node, now) {
            let batch = fut::wrap_future(batch);
            ctx.spawn(batch.map(|confirmation, host: &mut Self, _| host.handle_confirmation(&confirmation)));
        }
        for (caller, outcome) in safe_responses {
            caller.send(outcome);
        }

        if !slots_claimed_by_peers.is_empty() {
            self.pause_until_recovered(slots_claimed_by_peers, ctx);
        }
    }

    /// Pauses open slots that a peer has claimed, until this host has recovered their states again.
    fn pause_until_recovered(&mut self, slots: Vec<Slot>, ctx: &mut Context<Self>) {
        for slot in slots {
            self.slots.reopen(slot);
        }
        self.apply_slot_actions(ctx);
        self.timer.advance_soon();
    }

    fn handle_confirmation(&mut self, confirmation: &Confirmation) {
        let Some(Backups { server, replication, .. }) = &mut self.backups else { return };
        replication.confirm(&server.store, confirmation, &mut self.reporter.borrow_mut());

        // A leave waits for the backups, and so do the receipts for the states that a previous owner has sent late.
        if self.leaving.is_some() || self.busy_keys.awaited.awaits_backup() {
            self.timer.advance_soon();
        }
    }

    /// Until the host is first ready, fetches samples of its peers' states to check that this release can read them.
    pub(super) fn sample_states(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        let Some(Backups { sampling, .. }) = &mut self.backups else { return };
        if self.reporter.borrow().was_ready {
            return;
        }

        let request =
            sampling.advance(node, &self.hosts, &self.slots.local_host, &self.settings.state_types, now);
        if let Some(request) = request {
            ctx.spawn(request.into_actor(self).map(|sample, host, _| host.handle_sample(&sample)));
        }
    }

    fn handle_sample(&mut self, sample: &Sample) {
        let Some(Backups { sampling, .. }) = &mut self.backups else { return };
        let Some(node) = self.registry.node.upgrade() else { return };
        let notices = &self.keys.shared.notices;
        let has_failed = sampling.receive(sample, &node, notices, &mut self.reporter.borrow_mut());

        // The host may have made its offer to own slots while it knew of no other host.
        if has_failed && !self.hosts.competitors(&self.slots.local_host.node()).is_empty() {
            self.withdraw_offer();
        }
        self.timer.advance_soon();
    }

    /// Returns whether the sample of the peers' states is still pending, or this host cannot read their states.
    pub(super) fn may_be_unable_to_read_states(&self) -> bool {
        self.refuses_handed_states
            || self.backups.as_ref().is_some_and(|backups| backups.sampling.holds_back())
    }
}
