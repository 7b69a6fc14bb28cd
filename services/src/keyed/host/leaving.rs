//! Observes the host for its [`Leaving`], and carries out the decisions of that state machine.

use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::internal::{self, Wait};
use actix_memberlist::{BeforeLeave, Cluster};
use tokio::sync::oneshot;

use super::{Host, HostSettings, PlacementSource};
use crate::keyed::backups::Backups;
use crate::keyed::backups::evacuation::Evacuation;
use crate::keyed::clock;
use crate::keyed::handoff::leaving::{LeaveAction, Leaving, Remainder, Situation};
use crate::keyed::handoff::slot::Phase;
use crate::keyed::key::StopReason;
use crate::keyed::reporting::loss::Loss;
use crate::placement::hashing::SLOTS;
use crate::placement::offers::Hosting;

/// The node's leaves that wait for this host.
#[derive(Default)]
pub(super) struct LeaveWaiters {
    /// Dropping a sender lets its leave continue.
    senders: Vec<oneshot::Sender<()>>,
    /// This host's entry in the log line of a slow leave, and whether that entry names a missing successor.
    logged_wait: Option<(Wait, bool)>,
}

impl LeaveWaiters {
    /// Tells the node what its leave is waiting for.
    fn describe(&mut self, node: &Cluster, settings: &HostSettings, lacks_successor: bool) {
        let is_logged = self.logged_wait.as_ref().is_some_and(|(_, logged)| *logged == lacks_successor);
        if is_logged || self.senders.is_empty() {
            return;
        }

        let action = if lacks_successor { "a replica to take over" } else { "the handoff of" };
        let work = if settings.hosting == Hosting::Singleton { "job" } else { "keyed actors" };
        let entry = internal::begin_wait(node, format!("{action} the {work} {:?}", settings.name));
        self.logged_wait = Some((entry, lacks_successor));
    }
}

/// Carrying out a leave.
impl Host {
    /// Starts handing off all slots. `timeout` is the time allowed for the node's leave. Without one, the node stays,
    /// and the host stops permanently after the handoff.
    pub(super) fn begin_leave(&mut self, timeout: Option<Duration>, ctx: &mut Context<Self>) {
        let now = clock::now();
        let leaving = self.leaving.get_or_insert_with(|| Leaving::new(timeout, now));
        let stop_deadline = leaving.request(timeout, now);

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
        self.leave_waiters = LeaveWaiters::default();
        self.permit.leave_deadline.store(None);
        self.resume_all(ctx);
    }

    pub(super) fn advance_leave(
        &mut self,
        node: &Cluster,
        is_member: bool,
        now: Instant,
        ctx: &mut Context<Self>,
    ) {
        let Some(mut leaving) = self.leaving.take() else { return };
        let situation = self.leave_situation(node, is_member);
        if leaving.is_cancelled(&situation, now) {
            return self.cancel_leave(ctx);
        }

        for action in leaving.due_actions(&situation, now) {
            self.carry_out(action, now);
        }
        self.evacuate_store(node, now, ctx);

        let remainder = self.remainder(situation.has_successor);
        let is_finished = leaving.advance(&situation, remainder, now);
        self.leave_waiters.describe(node, &self.settings, leaving.awaits_successor(&situation, now));
        if let Some(next_deadline) = leaving.next_deadline(&situation, now) {
            self.timer.advance_at(next_deadline);
        }

        self.leaving = Some(leaving);
        if is_finished {
            self.finish_leave(ctx);
        }
    }

    fn carry_out(&mut self, action: LeaveAction, now: Instant) {
        match action {
            LeaveAction::SuspendActors => self.keys.stop_all(StopReason::Moved),
            LeaveAction::DropActors => self.keys.abandon_unsaved(&mut self.reporter.borrow_mut()),
            LeaveAction::DropUnfetched => {
                self.slots.drop_keys(|_| true);
                self.abandon_stragglers(now);
            }
            LeaveAction::DropKeptStates => self.drop_kept_states(Loss::NoSuccessor),
        }
    }

    /// Drops the states of `keep_state` that no other node has.
    pub(super) fn drop_kept_states(&self, loss: Loss) {
        let Some(shared_store) = self.shared_store() else { return };
        let states = shared_store.lock().discard_unique();
        self.reporter.borrow_mut().count_lost(loss, states, String::new);
    }

    /// Gives the last copies in this node's store of kept states to the hosts that stay.
    fn evacuate_store(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        let Some(backups) = &mut self.backups else { return };
        let evacuation =
            backups.evacuation.get_or_insert_with(|| Evacuation::new(self.settings.has_periodic_backups));
        evacuation.follow_hosts(&self.hosts, &self.slots.local_host, now);

        let store = backups.server.store.lock();
        for request in evacuation.advance(node, &store, now) {
            ctx.spawn(fut::wrap_future(request).map(|response, host: &mut Self, _| {
                if let Some(Backups { evacuation: Some(evacuation), .. }) = &mut host.backups {
                    evacuation.receive(response, clock::now());
                    host.timer.advance_soon();
                }
            }));
        }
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

        self.leave_waiters = LeaveWaiters::default();
        if self.leaving.as_ref().is_some_and(|leaving| leaving.is_permanent) {
            ctx.stop();
        }
    }
}

/// Observing the host during a leave.
impl Host {
    pub(super) fn leave_situation(&self, node: &Cluster, is_member: bool) -> Situation {
        let host = &self.slots.local_host;
        let is_release_awaited =
            matches!(&self.source, PlacementSource::Lease(lease) if lease.may_be_awaited(host));

        Situation {
            is_member,
            is_fenced: self.is_fenced(),
            has_successor: self.has_successor(),
            gives_up_at: self.last_host.gives_up_at,
            may_have_states: self.may_have_states(),
            has_running_actors: self.keys.shared.running_actors.load() > 0,
            may_get_requests: !self.settings.request_types.is_empty() && node.view().alive_count() > 1,
            is_release_awaited,
        }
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

    fn may_have_states(&self) -> bool {
        let has_any = match self.shared_store() {
            Some(shared_store) => shared_store.lock().len() > 0,
            None => self.keys.len() > 0 || self.slots.has_resumable_keys(),
        };
        self.needs_handoff() && (has_any || self.slots.count(Phase::Waiting) > 0)
    }

    fn remainder(&self, has_successor: bool) -> Remainder {
        // A response in flight may make this host responsible for more slots.
        let may_receive_slots = self.needs_handoff() && self.handoffs.is_expecting_slots();
        if !self.slots.is_drained() || may_receive_slots || !self.busy_keys.stragglers.is_empty() {
            return Remainder::Slots;
        }
        if self.is_store_needed(has_successor) { Remainder::Store } else { Remainder::Nothing }
    }

    /// Returns whether the cluster still depends on this node's store of kept states. The slots' owners make the
    /// store drop its copies as soon as they have other backups.
    fn is_store_needed(&self, has_successor: bool) -> bool {
        let Some(backups) = &self.backups else { return false };
        let store = backups.server.store.lock();
        if !has_successor {
            return store.len() > 0;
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
}

impl Handler<BeforeLeave> for Host {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, leave: BeforeLeave, ctx: &mut Context<Self>) -> Self::Result {
        let timeout = leave.deadline.saturating_duration_since(internal::now());
        let (done_sender, done) = oneshot::channel();
        self.leave_waiters.senders.push(done_sender);
        self.begin_leave(Some(timeout), ctx);

        Box::pin(async {
            let _ = done.await;
        })
    }
}
