//! Hands off all of a host's slots (shards of keys) before its node leaves the cluster or stops hosting.
//!
//! [`Leaving`] has the deadlines of a leave, and this module acts on them. A *successor* is another host that can
//! take over the slots. States that find no successor in time are dropped, and counted as lost.

use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::{BeforeLeave, Cluster, internal};
use tokio::sync::oneshot;

use super::{Host, PlacementSource};
use crate::keyed::backups::Backups;
use crate::keyed::backups::evacuation::Evacuation;
use crate::keyed::clock;
use crate::keyed::handoff::leaving::Leaving;
use crate::keyed::handoff::slot::Phase;
use crate::keyed::key::StopReason;
use crate::keyed::reporting::loss::Loss;
use crate::placement::hashing::SLOTS;

/// Beginning and cancelling a leave.
impl Host {
    /// Starts handing off all slots, after which the host stops permanently.
    pub(super) fn stop_hosting(&mut self, ctx: &mut Context<Self>) {
        self.begin_leave(None, None, ctx);
    }

    /// Starts handing off all slots. If the node is leaving the cluster, `timeout` is the time allowed for the
    /// leave, and `done` is notified when the handoff is complete.
    fn begin_leave(
        &mut self,
        timeout: Option<Duration>,
        done: Option<oneshot::Sender<()>>,
        ctx: &mut Context<Self>,
    ) {
        let now = clock::now();
        let leaving = self.leaving.get_or_insert_with(|| Leaving::new(timeout, now));
        let stop_deadline = leaving.request(timeout, done, now);

        // The deadline also applies to the actors that are already stopping.
        if stop_deadline.is_some() {
            self.permit.leave_deadline.store(stop_deadline);
            for activation in self.keys.activations().filter(|activation| activation.is_stopping()) {
                activation.set_stop_deadline();
            }
        }

        self.advance(ctx);
    }

    /// Estimates the deadline of a shutdown's leave, because the keys begin to move before that leave.
    pub(super) fn anticipate_leave(&self, node: &Cluster, now: Instant) {
        if let Some(handoff_time) = internal::expected_handoff_time(node) {
            let stop_deadline = Leaving::stop_deadline(handoff_time, now);
            self.permit.expected_leave_deadline.store(Some(stop_deadline));
        }
    }

    pub(super) fn cancel_leave(&mut self, ctx: &mut Context<Self>) {
        self.leaving = None;
        self.permit.leave_deadline.store(None);
        self.resume_all(ctx);
    }
}

/// The progress of a leave.
impl Host {
    /// Enforces the deadlines of a graceful leave. Once the handoff is complete, wakes the tasks that are
    /// waiting for it.
    pub(super) fn advance_leave(&mut self, is_member: bool, now: Instant, ctx: &mut Context<Self>) {
        let Some(leaving) = &self.leaving else { return };
        if is_member && leaving.is_cancelled(now) {
            self.cancel_leave(ctx);
            return;
        }

        let has_timed_out = leaving.has_timed_out(now);
        let successor_deadline = leaving.successor_deadline(&self.last_host);
        let next_deadline = leaving.next_deadline(&self.last_host, now);

        // With fenced placement, actors normally stop when the lease store no longer lists this host. They must not
        // wait for that if the host stays listed until it has a successor, or if the write takes too long.
        let must_suspend = self.is_fenced() && (self.awaits_successor(now) || leaving.must_suspend(now));
        if must_suspend {
            self.suspend_actors();
        }

        if has_timed_out {
            self.abandon_all_states(now);
        } else if successor_deadline <= now && !self.has_successor() {
            self.abandon_saved_states(now);
        }
        self.evacuate_store(now, ctx);

        if let Some(next_deadline) = next_deadline {
            self.advance_at(next_deadline);
        }
        let is_complete = self.check_handoff_complete(is_member, now);
        if is_complete || has_timed_out {
            self.finish_leave(ctx);
        }
        self.describe_wait(now);
    }

    pub(super) fn has_successor(&self) -> bool {
        match &self.source {
            PlacementSource::View(_) => !self.hosts.offers.is_empty(),
            PlacementSource::Lease(by_lease) => {
                // The registry may still show the offers of hosts that have resigned in the lease store. Version 0
                // excludes all of those hosts.
                let valid_offers = by_lease.lease.placement.without_resigned(&self.hosts.offers, 0);
                !valid_offers.is_empty()
            }
        }
    }

    /// Returns whether this leaving host must wait for a successor to take over its actor states.
    ///
    /// A new host requests states only from hosts that the lease store listed within the last lease period.
    /// This host therefore stays listed while it waits.
    pub(super) fn awaits_successor(&self, now: Instant) -> bool {
        let Some(leaving) = &self.leaving else { return false };
        let has_time_left = now < leaving.successor_deadline(&self.last_host);
        has_time_left && !self.has_successor() && self.may_have_states()
    }

    /// Returns whether this host has actor states, or may still receive some with the slots for which it waits.
    fn may_have_states(&self) -> bool {
        if !self.settings.state_types.has_state() {
            return false;
        }
        self.held_states() > 0
            || self.shared_store().is_some_and(|shared_store| shared_store.lock().len() > 0)
            || self.slots.count(Phase::Waiting) > 0
    }

    /// Stops all actors without giving up their slots. The saved actor states stay in the slots until they
    /// can be handed off.
    fn suspend_actors(&mut self) {
        if let Some(leaving) = &mut self.leaving
            && !leaving.is_suspended
        {
            leaving.is_suspended = true;
            self.keys.stop_all(StopReason::Moved);
        }
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.leaving.as_ref().is_some_and(|leaving| leaving.is_suspended)
    }

    /// Drops all states that are not handed off yet, including those of the actors that are still running.
    fn abandon_all_states(&mut self, now: Instant) {
        self.keys.abandon_states(Loss::SlowActor, &mut self.reporter.borrow_mut());
        self.abandon_handed_states(now);
        self.abandon_unique_states(Loss::NoSuccessor);
    }

    /// Drops the saved states because no successor has appeared. The running actors still get time to stop.
    fn abandon_saved_states(&mut self, now: Instant) {
        self.abandon_handed_states(now);
        // Actors that are still stopping may need the store for their last responses.
        if self.keys.shared.running_actors.load() == 0 {
            self.abandon_unique_states(Loss::NoSuccessor);
        }
    }

    /// Drops the states of `hand_over` that wait for a successor to fetch them.
    fn abandon_handed_states(&mut self, now: Instant) {
        for slot in self.slots.iter_mut() {
            slot.drop_states(Loss::NoSuccessor);
        }
        self.abandon_stragglers(now, Loss::NoSuccessor);
    }

    /// Drops the states of `keep_state` that no other node has.
    pub(super) fn abandon_unique_states(&self, loss: Loss) {
        let Some(shared_store) = self.shared_store() else { return };
        let states = shared_store.lock().discard_unique();
        self.reporter.borrow_mut().count_lost(loss, states, String::new);
    }

    /// Gives the last copies in this node's store of kept states to the hosts that stay.
    fn evacuate_store(&mut self, now: Instant, ctx: &mut Context<Self>) {
        let Some(backups) = &mut self.backups else { return };
        let Some(node) = self.inner.node.upgrade() else { return };
        let evacuation =
            backups.evacuation.get_or_insert_with(|| Evacuation::new(self.settings.has_periodic_backups));
        evacuation.follow_hosts(&self.hosts, &self.slots.local_host, now);

        let store = backups.server.store.lock();
        for request in evacuation.advance(&node, &store, now) {
            ctx.spawn(fut::wrap_future(request).map(|response, host: &mut Self, _| {
                if let Some(Backups { evacuation: Some(evacuation), .. }) = &mut host.backups {
                    evacuation.receive(response, clock::now());
                    host.advance_soon();
                }
            }));
        }
    }

    /// Returns whether the host may go: it has handed off everything, and has lingered for a short time since then.
    /// Starts that time when nothing is left, and schedules a check for its end.
    fn check_handoff_complete(&mut self, is_member: bool, now: Instant) -> bool {
        let is_drained = self.is_drained(now);
        let Some(leaving) = &mut self.leaving else { return false };

        // Peers may still send requests here. If the node left first, their outcome would be unknown.
        let has_peers = self.inner.node.upgrade().is_some_and(|node| node.view().alive_count() > 1);
        let may_get_requests = !self.settings.request_types.is_empty() && has_peers;
        let Some(linger_end) = leaving.linger(is_drained, may_get_requests, now) else { return false };
        if now < linger_end {
            self.advance_at(linger_end);
            return false;
        }

        // With fenced placement, peers wait until this host has confirmed its release in the lease store.
        match &self.source {
            PlacementSource::Lease(by_lease) if is_member => !by_lease.may_be_awaited(&self.slots.local_host),
            PlacementSource::Lease(_) | PlacementSource::View(_) => true,
        }
    }

    /// Returns whether this host has nothing left to hand off.
    fn is_drained(&self, now: Instant) -> bool {
        // A response in flight may make this host responsible for more states.
        let may_receive_states = self.settings.state_types.has_state() && self.handoffs.is_expecting_states();
        self.slots.is_drained()
            && !may_receive_states
            && self.busy_keys.stragglers.is_empty()
            && !self.is_store_needed(now)
    }

    /// Returns whether the cluster still depends on this node's store of kept states. The slots' owners make the
    /// store drop its copies as soon as they have other backups.
    fn is_store_needed(&self, now: Instant) -> bool {
        let Some(backups) = &self.backups else { return false };
        let Some(leaving) = &self.leaving else { return false };

        let store = backups.server.store.lock();
        if !self.has_successor() {
            return store.len() > 0 && now < leaving.successor_deadline(&self.last_host);
        }
        if !leaving.may_wait_for_backups(now) {
            return false;
        }

        // An owner without a store never makes this store drop a copy, so this host waits only until that owner has
        // fetched the slot.
        let is_slot_needed = |slot| {
            if self.has_owner_without_store(slot) {
                self.slots.has_custody(slot)
            } else {
                store.has_copy(slot)
            }
        };
        !backups.replication.is_settled() || (0..SLOTS).any(is_slot_needed)
    }

    /// Reports the lost states, and lets the node's leave continue.
    fn finish_leave(&mut self, ctx: &mut Context<Self>) {
        if let Some(Backups { server, evacuation: Some(evacuation), .. }) = &mut self.backups {
            let unconfirmed_states = evacuation.finish(&server.store.lock());
            self.reporter.borrow_mut().count_lost(Loss::Unconfirmed, unconfirmed_states, String::new);
        }

        // The node builds its report from the metrics, possibly on another thread, so they are published first.
        self.publish_stats();
        self.reporter.borrow_mut().log_losses();

        let Some(leaving) = &mut self.leaving else { return };
        leaving.finish();
        if leaving.is_permanent() {
            ctx.stop();
        }
    }

    /// Tells the node what its leave is waiting for, so that the node can log a slow leave.
    fn describe_wait(&mut self, now: Instant) {
        let lacks_successor = self.awaits_successor(now);
        let Some(leaving) = &mut self.leaving else { return };
        let Some(node) = self.inner.node.upgrade() else { return };
        leaving.describe_wait(&node, self.settings.hosting, &self.settings.name, lacks_successor);
    }
}

impl Handler<BeforeLeave> for Host {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, leave: BeforeLeave, ctx: &mut Context<Self>) -> Self::Result {
        let timeout = leave.deadline.saturating_duration_since(internal::now());
        let (done_sender, done) = oneshot::channel();
        self.begin_leave(Some(timeout), Some(done_sender), ctx);

        Box::pin(async {
            let _ = done.await;
        })
    }
}
