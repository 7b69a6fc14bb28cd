//! Hands off all of a host's slots before its node leaves the cluster or stops hosting.

use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::{BeforeLeave, Cluster, internal};
use tokio::sync::oneshot;

use super::{Host, Source};
use crate::keyed::backups::Backups;
use crate::keyed::backups::evacuation::Evacuation;
use crate::keyed::clock;
use crate::keyed::handoff::leaving::Leaving;
use crate::keyed::handoff::slot::Phase;
use crate::keyed::key::StopReason;
use crate::keyed::reporting::loss::Loss;
use crate::placement::hashing::SLOTS;

impl Host {
    pub(super) fn is_suspended(&self) -> bool {
        self.leaving.as_ref().is_some_and(|leaving| leaving.is_suspended)
    }

    /// Returns whether this leaving host must wait for a successor to take over its actor states.
    ///
    /// A new host requests states only from hosts that the lease store listed within the last lease period.
    /// This host therefore stays listed while it waits.
    pub(super) fn awaits_successor(&self, now: Instant) -> bool {
        let has_kept_states = || self.copies().is_some_and(|copies| copies.lock().len() > 0);
        let may_have_states =
            || self.held_states() > 0 || has_kept_states() || self.slots.count(Phase::Waiting) > 0;
        self.leaving.as_ref().is_some_and(|leaving| now < leaving.successor_deadline(&self.last_host))
            && !self.has_successor()
            && self.settings.state_types.has_state()
            && may_have_states()
    }

    pub(super) fn has_successor(&self) -> bool {
        match &self.source {
            Source::View(_) => !self.hosts.offers.is_empty(),
            Source::Lease(by_lease) => {
                !by_lease.lease.placement.without_resigned(&self.hosts.offers, 0).is_empty()
            }
        }
    }

    /// Enforces the deadlines of a graceful leave. Once the handoff is complete, wakes the tasks that are
    /// waiting for it.
    pub(super) fn follow_leave(&mut self, is_member: bool, now: Instant, ctx: &mut Context<Self>) {
        let Some(leaving) = &self.leaving else { return };
        if is_member && leaving.is_cancelled(now) {
            return self.cancel_leave(ctx);
        }

        let is_over = leaving.is_over(now);
        let successor_deadline = leaving.successor_deadline(&self.last_host);
        let next_deadline = leaving.next_deadline(&self.last_host, now);
        if matches!(self.source, Source::Lease(_))
            && (self.awaits_successor(now) || leaving.must_suspend(now))
        {
            self.suspend();
        }
        if is_over {
            self.keys.abandon_states(Loss::SlowActor, &mut self.reporter.borrow_mut());
        }
        if is_over || successor_deadline <= now && !self.has_successor() {
            self.slots.iter_mut().for_each(|slot| slot.drop_states(Loss::NoSuccessor));
            self.abandon_stragglers(now, Loss::NoSuccessor);
            // Actors that are still stopping may need the store for their last responses.
            if is_over || self.keys.shared.running.load() == 0 {
                self.abandon_unique_states(Loss::NoSuccessor);
            }
        }

        self.evacuate(now, ctx);
        if let Some(next) = next_deadline {
            self.advance_at(next);
        }
        if self.is_handed_over(is_member, now) || is_over {
            self.finish_leave(ctx);
        }
        self.describe_wait(now);
    }

    fn describe_wait(&mut self, now: Instant) {
        let lacks_successor = self.awaits_successor(now);
        let (Some(leaving), Some(node)) = (&mut self.leaving, self.inner.node.upgrade()) else { return };
        leaving.describe_wait(&node, self.settings.hosting, &self.settings.name, lacks_successor);
    }

    fn evacuate(&mut self, now: Instant, ctx: &mut Context<Self>) {
        let Some((backups, node)) = self.backups.as_mut().zip(self.inner.node.upgrade()) else { return };
        let evacuation =
            backups.evacuation.get_or_insert_with(|| Evacuation::new(self.settings.has_periodic_backups));
        evacuation.follow_hosts(&self.hosts, &self.slots.me, now);

        for request in evacuation.advance(&node, &backups.server.copies.lock(), now) {
            ctx.spawn(fut::wrap_future(request).map(|response, host: &mut Self, _| {
                if let Some(Backups { evacuation: Some(evacuation), .. }) = &mut host.backups {
                    evacuation.receive(response, clock::now());
                    host.advance_soon();
                }
            }));
        }
    }

    /// Drops the kept states that no other node has.
    pub(super) fn abandon_unique_states(&self, loss: Loss) {
        let states = self.copies().map_or(0, |copies| copies.lock().discard_unique());
        self.reporter.borrow_mut().count_lost(loss, states, String::new);
    }

    /// Returns whether the cluster still depends on this node's store. The slots' owners retire its copies as soon
    /// as they have other backups.
    fn is_store_needed(&self, now: Instant) -> bool {
        let Some((backups, leaving)) = self.backups.as_ref().zip(self.leaving.as_ref()) else { return false };
        let store = backups.server.copies.lock();
        if !self.has_successor() {
            return store.len() > 0 && now < leaving.successor_deadline(&self.last_host);
        }
        // A host without a store retires no copies, but must fetch its slots.
        let is_needed = |slot| {
            if self.has_owner_without_store(slot) {
                self.slots.has_custody(slot)
            } else {
                store.has_copy(slot)
            }
        };
        leaving.may_wait_for_backups(now) && (!backups.replication.is_settled() || (0..SLOTS).any(is_needed))
    }

    fn is_handed_over(&mut self, is_member: bool, now: Instant) -> bool {
        // A response in flight may make this host responsible for more states.
        let may_receive = self.settings.state_types.has_state() && self.handoffs.is_expecting_states();
        let is_drained = self.slots.is_drained()
            && !may_receive
            && self.busy_keys.stragglers.is_empty()
            && !self.is_store_needed(now);
        let Some(leaving) = &mut self.leaving else { return false };

        // Peers may still send requests here. If the node left first, their outcome would be unknown.
        let has_peers = self.inner.node.upgrade().is_some_and(|node| node.view().alive_count() > 1);
        let may_get_requests = !self.settings.served.is_empty() && has_peers;
        let Some(end) = leaving.linger(is_drained, may_get_requests, now) else { return false };
        if now < end {
            self.advance_at(end);
            return false;
        }
        !matches!(&self.source, Source::Lease(by_lease) if is_member && by_lease.may_be_awaited(&self.slots.me))
    }

    fn finish_leave(&mut self, ctx: &mut Context<Self>) {
        if let Some(Backups { server, evacuation: Some(evacuation), .. }) = &mut self.backups {
            let states = evacuation.finish(&server.copies.lock());
            self.reporter.borrow_mut().count_lost(Loss::Unconfirmed, states, String::new);
        }

        // The node builds its report from the metrics, possibly on another thread.
        self.publish();
        self.reporter.borrow_mut().log_losses();
        let Some(leaving) = &mut self.leaving else { return };
        leaving.finish();
        if leaving.is_permanent() {
            ctx.stop();
        }
    }

    /// Stops all actors without giving up their slots. The saved actor states stay in the slots until they
    /// can be handed off.
    fn suspend(&mut self) {
        if self.leaving.as_mut().is_some_and(|leaving| !std::mem::replace(&mut leaving.is_suspended, true)) {
            self.keys.stop_all(StopReason::Moved);
        }
    }

    /// Estimates the deadline of a shutdown's leave, because the keys begin to move before that leave.
    pub(super) fn anticipate_leave(&self, node: &Cluster, now: Instant) {
        if let Some(within) = internal::expected_handoff_time(node) {
            self.permit.expected_leave_deadline.store(Some(Leaving::stop_deadline(within, now)));
        }
    }

    pub(super) fn cancel_leave(&mut self, ctx: &mut Context<Self>) {
        self.leaving = None;
        self.permit.leave_deadline.store(None);
        self.resume_all(ctx);
    }

    /// Starts handing off all slots. If the node is leaving the cluster, `within` is the time allowed for the
    /// leave. If `within` is `None`, the host stops permanently after the handoff.
    pub(super) fn leave(
        &mut self,
        within: Option<Duration>,
        done: Option<oneshot::Sender<()>>,
        ctx: &mut Context<Self>,
    ) {
        let now = clock::now();
        let leaving = self.leaving.get_or_insert_with(|| Leaving::new(within, now));
        if let Some(stop_actors) = leaving.request(within, done, now) {
            self.permit.leave_deadline.store(Some(stop_actors));
            self.keys.activations().filter(|actor| actor.is_stopping()).for_each(|actor| actor.limit_end());
        }
        self.advance(ctx);
    }
}

impl Handler<BeforeLeave> for Host {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, leave: BeforeLeave, ctx: &mut Context<Self>) -> Self::Result {
        let (done, is_done) = oneshot::channel();
        self.leave(Some(leave.deadline.saturating_duration_since(internal::now())), Some(done), ctx);
        Box::pin(async { _ = is_done.await })
    }
}
