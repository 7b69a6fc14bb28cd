//! Hands off all of a host's slots before its node leaves the cluster or stops hosting.
//!
//! All deadlines in this module are derived from the deadline for leaving, and reserve time to send the
//! states of the stopped actors.

use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::BeforeLeave;
use actix_memberlist::internal::{self, Wait};
use tokio::sync::oneshot;

use super::{Host, Source};
use crate::keyed::clock::{self, MAX_DURATION};
use crate::keyed::handoff::slot::{Phase, STATE_RETENTION};
use crate::keyed::key::StopReason;
use crate::keyed::reporting::loss::Loss;
use crate::placement::hashing::SLOTS;
use crate::placement::offers::Hosting;

/// The time allowed for peers to learn that this host is leaving. In best-effort placement, a leaving host
/// keeps its slots for this long, unless a peer requests a slot release earlier.
pub(super) const ANNOUNCEMENT_TIME: Duration = Duration::from_millis(300);

/// How long a leaving host keeps running after it has released all its slots. The delay gives the host time
/// to send its last responses. It also helps when several hosts leave together, because a slot may then
/// change owner again.
const LINGER: Duration = Duration::from_millis(50);

/// The maximum time reserved at the end of a graceful leave for sending actor states to their new hosts.
const MAX_SENDING_TIME: Duration = Duration::from_secs(1);

/// How long `stop_hosting` waits for another host that can take over the actor states. A fixed timeout is
/// needed because `stop_hosting` has no deadline.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(3);

/// The deadlines for the stages of a graceful leave, in chronological order.
#[derive(Clone, Copy)]
struct LeaveDeadlines {
    /// The deadline for this host to remove itself from the host list in the lease store. If the host is
    /// still listed at this time, it stops its actors anyway. Used only in fenced placement.
    suspend: Instant,
    stop_actors: Instant,
    find_successor: Instant,
    /// The last time at which actor states may be sent. A later transfer could not be acknowledged before the
    /// node leaves, so this host would not know whether the states arrived.
    send_states: Instant,
    finish: Instant,
    /// If the node is still a member at this time, the leave is treated as cancelled and the host takes slots
    /// again.
    cancel: Instant,
}

impl LeaveDeadlines {
    fn new(now: Instant, within: Duration) -> Self {
        let (deadline, sending) = (now + within, (within / 5).min(MAX_SENDING_TIME));
        Self {
            suspend: now + within / 3,
            stop_actors: deadline - sending,
            find_successor: deadline - sending * 6 / 10,
            send_states: deadline - sending * 3 / 10,
            finish: deadline - sending / 10,
            cancel: now + within.max(ANNOUNCEMENT_TIME) * 2,
        }
    }
}

pub(super) struct Leaving {
    began: Instant,
    /// The time by which peers are assumed to know that this host is leaving. Used only in best-effort
    /// placement.
    pub(super) announced: Instant,
    /// The deadlines for the stages of the node's graceful leave, or `None` if the node stays in the cluster
    /// and only stops hosting.
    schedule: Option<LeaveDeadlines>,
    /// Whether the actors were stopped while the lease store still listed this host. Used only in fenced
    /// placement.
    is_suspended: bool,
    drained_since: Option<Instant>,
    /// Whether the host shuts down permanently once it has handed off its slots.
    is_permanent: bool,
    waiting: Vec<oneshot::Sender<()>>,
    /// The entry in the node's log of a slow leave, and whether that entry names a missing successor.
    logged_wait: Option<(Wait, bool)>,
}

impl Leaving {
    pub(super) fn is_permanent(&self) -> bool {
        self.is_permanent
    }

    pub(super) fn has_deadline(&self) -> bool {
        self.schedule.is_some()
    }

    /// Returns the time by which this host must know which of its successors respond.
    pub(super) fn ping_deadline(&self) -> Option<Instant> {
        self.schedule.map(|schedule| self.began + schedule.suspend.saturating_duration_since(self.began) / 2)
    }

    pub(super) fn is_drained(&self, now: Instant) -> bool {
        self.drained_since.is_some_and(|since| since + LINGER <= now)
    }

    pub(super) fn may_send_states(&self, now: Instant) -> bool {
        self.schedule.is_none_or(|schedule| now < schedule.send_states)
    }
}

impl Host {
    fn successor_deadline(&self, leaving: &Leaving) -> Instant {
        let limit =
            leaving.schedule.map_or(leaving.began + SUCCESSOR_TIMEOUT, |schedule| schedule.find_successor);
        self.last_host.gives_up.map_or(limit, |gives_up| gives_up.min(limit))
    }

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
        self.leaving.as_ref().is_some_and(|leaving| now < self.successor_deadline(leaving))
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
        let (schedule, successor_deadline) = (leaving.schedule, self.successor_deadline(leaving));
        let has_passed =
            |limit: fn(LeaveDeadlines) -> Instant| schedule.is_some_and(|schedule| limit(schedule) <= now);
        if is_member && !leaving.is_permanent && has_passed(|schedule| schedule.cancel) {
            return self.cancel_leave(ctx);
        }
        if matches!(self.source, Source::Lease(_))
            && (self.awaits_successor(now) || has_passed(|s| s.suspend))
        {
            self.suspend();
        }
        let is_over = has_passed(|schedule| schedule.finish);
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
        let limits = schedule.into_iter().flat_map(|schedule| [schedule.suspend, schedule.finish]);
        if let Some(next) = limits.chain([successor_deadline]).filter(|at| now < *at).min() {
            self.advance_at(next);
        }
        if self.is_handed_over(is_member, now) || is_over {
            self.finish_leave(ctx);
        }
        self.describe_wait(now);
    }

    /// Tells the node what its leave waits for.
    fn describe_wait(&mut self, now: Instant) {
        let lacks_successor = self.awaits_successor(now);
        let (Some(leaving), Some(node)) = (&mut self.leaving, self.inner.node.upgrade()) else { return };
        if leaving.waiting.is_empty() {
            leaving.logged_wait = None;
        } else if leaving.logged_wait.as_ref().is_none_or(|(_, logged)| *logged != lacks_successor) {
            let action = if lacks_successor { "a replica to take over" } else { "the handoff of" };
            let work = if self.settings.hosting == Hosting::Job { "job" } else { "keyed actors" };
            let wait = internal::begin_wait(&node, format!("{action} the {work} {:?}", &*self.settings.name));
            leaving.logged_wait = Some((wait, lacks_successor));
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
        let (Some(copies), Some(leaving)) = (self.copies(), &self.leaving) else { return false };
        let store = copies.lock();
        if !self.has_successor() {
            return store.len() > 0 && now < self.successor_deadline(leaving);
        }
        // A host without a store retires no copies, but must fetch its slots.
        let is_needed = |slot| {
            if self.has_owner_without_store(slot) {
                self.slots.has_custody(slot)
            } else {
                store.has_copy(slot)
            }
        };
        let has_time = leaving.has_deadline() || now < leaving.began + STATE_RETENTION;
        has_time && (!self.backups.is_settled() || (0..SLOTS).any(is_needed))
    }

    fn is_handed_over(&mut self, is_member: bool, now: Instant) -> bool {
        // A response in flight may make this host responsible for more states.
        let may_receive = self.settings.state_types.has_state() && self.handoffs.is_expecting_states();
        let is_drained = self.slots.is_drained()
            && !may_receive
            && !self.busy_keys.has_stragglers()
            && !self.is_store_needed(now);
        let Some(leaving) = &mut self.leaving else { return false };
        leaving.drained_since = is_drained.then(|| leaving.drained_since.unwrap_or(now));
        // Peers may still send requests here. If the node left first, their outcome would be unknown.
        let has_peers = self.inner.node.upgrade().is_some_and(|node| node.view().alive_count() > 1);
        let may_get_requests = !self.settings.served.is_empty() && has_peers;
        let linger = if may_get_requests && leaving.has_deadline() { ANNOUNCEMENT_TIME } else { LINGER };
        match (leaving.drained_since, &self.source) {
            (None, _) => false,
            (Some(since), _) if now < since + linger => {
                self.advance_at(since + linger);
                false
            }
            (Some(_), Source::Lease(by_lease)) if is_member => !by_lease.may_be_awaited(&self.slots.me),
            (Some(_), _) => true,
        }
    }

    fn finish_leave(&mut self, ctx: &mut Context<Self>) {
        // The node builds its report from the metrics, possibly on another thread.
        self.publish();
        self.reporter.borrow_mut().log_losses();
        let Some(leaving) = &mut self.leaving else { return };
        leaving.waiting.drain(..).for_each(|waiting| _ = waiting.send(()));
        if leaving.is_permanent {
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
        let leaving = self.leaving.get_or_insert_with(|| Leaving {
            began: now,
            announced: now + within.map_or(ANNOUNCEMENT_TIME, |within| ANNOUNCEMENT_TIME.min(within / 3)),
            schedule: None,
            is_suspended: false,
            drained_since: None,
            is_permanent: false,
            waiting: Vec::new(),
            logged_wait: None,
        });
        leaving.is_permanent |= within.is_none();
        leaving.waiting.extend(done);
        if let Some(within) = within {
            let schedule = leaving.schedule.insert(LeaveDeadlines::new(now, within.min(MAX_DURATION)));
            self.permit.leave_deadline.store(Some(schedule.stop_actors));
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
