//! Admission of requests on a host.

use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::internal::{Batch, LibraryHandlers};
use actix_memberlist::{Cluster, JoinState, NodeId, PeerMessage, Request, Stopped, Subscription};
use ecow::EcoString;
use tracing::Span;

use super::{Host, Source};
use crate::keyed::activation::runner::Runner;
use crate::keyed::clock::{self, Reading};
use crate::keyed::handoff::slot::Phase;
use crate::keyed::routing::messages::{Answer, DeleteState, Deliver, IS_NESTED, Outcome, Refusal};
use crate::keyed::routing::payload::Payload;
use crate::keyed::routing::queue::{Caller, Envelope, Outlet, margin};
use crate::keyed::routing::responses::{Admission, answer};
use crate::placement::hashing::{Slot, slot_of};
use crate::registry::error::ServicesError;
use crate::registry::inner::Inner;

/// The maximum number of requests for which the host delays its response until the actor's result is ready.
/// For any further request, the host responds immediately and sends the result later as a separate message.
/// The value is half of a message handler's limit on requests in flight.
const MAX_HELD: usize = 32;

/// Replaces `MAX_HELD` for a request that waits only for its backup, which takes one round trip.
const MAX_HELD_FOR_BACKUP: usize = 60;

/// The timeout that applies to a request that arrives without a deadline.
const NO_DEADLINE: Duration = Duration::from_secs(60);

/// A message type that the actors of a host handle.
#[derive(Clone)]
pub(crate) struct RequestType {
    kind: &'static str,
    pub(super) check: fn(&Inner) -> Result<(), ServicesError>,
    pub(super) serve: fn(&Cluster, u64, &Addr<Host>) -> Result<Subscription, Stopped>,
}

impl RequestType {
    pub(crate) fn of<M: PeerMessage>() -> Self {
        Self {
            kind: M::KIND,
            check: Inner::check_type::<M>,
            serve: |node, number, host| {
                LibraryHandlers(node).serve_batches_at::<Deliver<M>>(number, host.clone().recipient())
            },
        }
    }
}

/// A type-erased request to a keyed actor, as received by a host.
struct Incoming {
    from: NodeId,
    deadline: Instant,
    kind: &'static str,
    key: EcoString,
    ticket: u64,
    body: Payload,
    span: Option<Box<Span>>,
}

impl Incoming {
    #[inline]
    fn new<M: PeerMessage>(request: Request<Deliver<M>>, now: Reading) -> Self {
        // Only the handler enters the span. The start of the actor and the host's own work are not part of
        // the trace.
        let span = Some(request.span()).filter(|span| !span.is_disabled()).map(Box::new);
        let Request { from, deadline, msg: Deliver { key, ticket, body, .. }, .. } = request;
        let deadline = deadline.unwrap_or_else(|| now.monotonic + NO_DEADLINE);
        Self { from, deadline, kind: M::KIND, key, ticket, body, span }
    }

    fn is_nested(&self) -> bool {
        self.ticket & IS_NESTED != 0
    }
}

impl<M: PeerMessage> Handler<Batch<Request<Deliver<M>>>> for Host {
    type Result = ();

    fn handle(&mut self, mut batch: Batch<Request<Deliver<M>>>, ctx: &mut Context<Self>) {
        while let Some((call, reply)) = batch.next_call() {
            let now = clock::read();
            if !call.is_late(|| now.monotonic) {
                self.receive(Incoming::new(call.msg, now), now, ctx).respond(reply);
            }
        }
    }
}

impl Host {
    /// Adds a request to its key's queue, or rejects the request.
    fn receive(&mut self, request: Incoming, now: Reading, ctx: &mut Context<Self>) -> Admission {
        let slot = slot_of(&request.key);
        let handler = self.settings.served.iter().position(|served| served.kind == request.kind);
        let admitted = self.admit(slot, &request, now);
        let handler = match admitted.and(handler.ok_or(Refusal::Undecodable)) {
            Ok(_) if request.kind == DeleteState::KIND => Envelope::DELETION,
            Ok(handler) => handler,
            Err(why) => return Admission::Done(Outcome::Refused(why)),
        };

        let is_nested = request.is_nested();
        let Incoming { from, deadline, key, ticket, body, span, .. } = request;
        let outlet = self.keys.spare_outlet.take().unwrap_or_else(|| Outlet::new(&self.keys.load));
        let caller = Caller::new(key.len() + body.len(), outlet.clone());
        let expires = deadline - margin(deadline.saturating_duration_since(now.monotonic));
        let envelope = Envelope { handler, body, expires, deadline, is_nested, caller, span };
        let is_handled = self.queue(slot, &key, envelope, now, ctx);

        let max_held = if is_handled { MAX_HELD_FOR_BACKUP } else { MAX_HELD };
        let load = &self.keys.load;
        match outlet.take() {
            Some(outcome) => {
                self.keys.spare_outlet = Some(outlet);
                Admission::Done(outcome)
            }
            None if load.held.load() < max_held => match self.settings.runner {
                Runner::Local(_) => Admission::Held(outlet, load.clone()),
                Runner::Threads(_) => Admission::HeldForWorker(outlet, load.clone()),
            },
            None => {
                let node = self.inner.node.clone();
                let load = load.clone();
                outlet
                    .connect(move |outcome| answer(&node, load, &from, Answer { ticket, outcome }, deadline));
                Admission::Deferred
            }
        }
    }

    /// Returns whether this node may be unaware of some hosts. That can happen just after the node has
    /// discovered its peers. An unknown host may hold actor states for slots that this host is serving.
    /// Always returns `false` in fenced placement.
    fn may_miss_hosts(&self) -> bool {
        let Source::View(by_view) = &self.source else { return false };
        // Nodes that join together may mark their registries complete by syncing with each other, before they
        // have the entries of the cluster.
        let lacks_entries = || by_view.is_new(clock::now()) && self.inner.read().registry.may_lack_entries();
        let join_state = || self.inner.node.upgrade().map(|node| node.join_state());
        let has_just_joined = by_view.is_detached && join_state().is_some_and(|state| state.is_ready())
            || by_view.is_presumed_alone && join_state() == Some(JoinState::Joined);
        has_just_joined
            || !*self.inner.complete.borrow()
            || self.hosts_changed.has_changed().unwrap_or(false)
            || lacks_entries()
    }

    /// Returns whether the key's actor is moving, but still begins this request.
    fn begins_late(&self, slot: Slot, request: &Incoming, now: Reading) -> bool {
        let Some(actor) = self.keys.activation(slot, &request.key) else { return false };
        request.kind != DeleteState::KIND && actor.begins_late(request.deadline, request.is_nested(), now)
    }

    /// Checks that this host can queue a request.
    fn admit(&mut self, slot: Slot, request: &Incoming, now: Reading) -> Result<(), Refusal> {
        if self.permit.presence.is_revoked() {
            return Err(Refusal::Elsewhere(None));
        }
        if let Source::Lease(by_lease) = &self.source
            && !self.permit.may_run(now.lease)
        {
            return Err(Refusal::NoLease(by_lease.problem.clone()));
        }

        let busy_on = self.busy_keys.host_of(slot, &request.key, &self.slots.me);
        if (busy_on.is_some() || self.slots.phase(slot) == Phase::Elsewhere)
            && !self.begins_late(slot, request, now)
        {
            let owner =
                busy_on.filter(|_| self.slots.phase(slot) != Phase::Elsewhere).or(self.slots.owner(slot));
            return Err(Refusal::Elsewhere(owner.cloned()));
        }
        if !self.permit.may_begin_request(now.lease) {
            return Err(Refusal::OutOfTouch);
        }
        let is_closed = self.is_suspended() || !self.slots.is_used(slot) && self.may_miss_hosts();
        if is_closed && !self.begins_late(slot, request, now) {
            return Err(Refusal::Moving);
        }

        let may_be_outdated = || {
            let node = &self.inner.node;
            matches!(self.source, Source::View(_))
                && (self.partitions.has_returned(node)
                    || self.partitions.is_from_other_side(node, &request.from))
        };
        if self.backups.as_ref().is_some_and(|backups| backups.replication.is_stalled() || may_be_outdated())
        {
            return Err(Refusal::OutOfTouch);
        }
        if !self.keys.load.has_capacity(&request.from, request.body.len()) {
            self.keys.load.refused.fetch_add(1);
            return Err(Refusal::Busy);
        }
        Ok(())
    }
}
