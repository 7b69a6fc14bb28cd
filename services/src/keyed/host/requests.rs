//! Receives the requests to keyed actors on their host, and decides whether to queue or refuse each.
//!
//! A queued request is answered in one of three ways. If the actor has a result immediately, the response carries
//! it. Otherwise the host *holds* the response until the result exists. If too many responses are held, the host
//! responds without a result, and sends the result later in an [`Answer`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::discover::JoinState;
use actix_memberlist::internal::{Batch, LibraryHandlers};
use actix_memberlist::{Cluster, NodeId, PeerMessage, Request, Stopped, Subscription};
use ecow::EcoString;
use tracing::Span;

use super::keys::KeyProgress;
use super::{Host, PlacementSource};
use crate::keyed::activation::runner::Runner;
use crate::keyed::clock::{self, Reading};
use crate::keyed::handoff::by_view::ByView;
use crate::keyed::handoff::slot::Phase;
use crate::keyed::routing::messages::{Answer, DeleteState, Deliver, IS_NESTED, Outcome, Refusal};
use crate::keyed::routing::payload::Payload;
use crate::keyed::routing::queue::{Caller, Envelope, Outlet, margin};
use crate::keyed::routing::responses::{Admission, send_answer};
use crate::placement::hashing::{Slot, slot_of};
use crate::registry::error::ServicesError;
use crate::registry::shared::Registry;

/// The maximum number of requests for which the host delays its response until the actor's result is ready.
/// For any further request, the host responds immediately and sends the result later as a separate message.
/// The value is half of a message handler's limit on requests in flight.
const MAX_HELD: usize = 32;

/// Replaces `MAX_HELD` for a request whose handler has finished. Its response waits only for the backup of the
/// actor's state, which takes one round trip.
const MAX_HELD_FOR_BACKUP: usize = 60;

/// The timeout that applies to a request that arrives without a deadline.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// A message type that the actors of a host handle.
#[derive(Clone)]
pub(crate) struct RequestType {
    kind: &'static str,
    /// Checks the type against the node's other message types with the same `KIND`.
    pub(super) check: fn(&Registry) -> Result<(), ServicesError>,
    /// Installs the type's handler for the host with the given registration number.
    pub(super) serve: fn(&Cluster, u64, &Addr<Host>) -> Result<Subscription, Stopped>,
}

impl RequestType {
    pub(crate) fn of<M: PeerMessage>() -> Self {
        Self {
            kind: M::KIND,
            check: Registry::check_type::<M>,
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
    /// The ID with which the caller waits for an [`Answer`]. It also carries the flag [`IS_NESTED`].
    ticket: u64,
    body: Payload,
    span: Option<Box<Span>>,
}

impl Incoming {
    #[inline]
    fn new<M: PeerMessage>(request: Request<Deliver<M>>, now: Reading) -> Self {
        // Only the handler enters the span. The start of the actor and the host's own work are not part of
        // the trace.
        let span = request.span();
        let span = if span.is_disabled() { None } else { Some(Box::new(span)) };

        let Request { from, deadline, msg: Deliver { key, ticket, body, .. }, .. } = request;
        let deadline = deadline.unwrap_or_else(|| now.monotonic + DEFAULT_TIMEOUT);
        Self { from, deadline, kind: M::KIND, key, ticket, body, span }
    }

    /// Returns whether another keyed actor has sent the request.
    fn is_nested(&self) -> bool {
        self.ticket & IS_NESTED != 0
    }
}

impl<M: PeerMessage> Handler<Batch<Request<Deliver<M>>>> for Host {
    type Result = ();

    fn handle(&mut self, mut batch: Batch<Request<Deliver<M>>>, ctx: &mut Context<Self>) {
        while let Some((call, responder)) = batch.next_call() {
            let now = clock::read();
            let has_expired = call.is_late(|| now.monotonic);
            if !has_expired {
                let request = Incoming::new(call.msg, now);
                let admission = self.receive(request, now, ctx);
                admission.respond(responder);
            }
        }
    }
}

impl Host {
    /// Adds a request to its key's queue, or rejects the request. Returns how to respond.
    fn receive(&mut self, request: Incoming, now: Reading, ctx: &mut Context<Self>) -> Admission {
        let slot = slot_of(&request.key);
        if let Err(refusal) = self.admit(slot, &request, now) {
            return Admission::Done(Outcome::Refused(refusal));
        }
        let Some(handler) = self.handler_index(request.kind) else {
            return Admission::Done(Outcome::Refused(Refusal::Undecodable));
        };

        let is_nested = request.is_nested();
        let Incoming { from, deadline, key, ticket, body, span, .. } = request;

        // The outlet is the channel that receives the request's outcome.
        let outlet = self.keys.spare_outlet.take().unwrap_or_else(|| Outlet::new(&self.keys.load));
        let caller = Caller::new(key.len() + body.len(), outlet.clone());

        // A request that is still queued just before its deadline is refused, so that its caller does not time out.
        let time_left = deadline.saturating_duration_since(now.monotonic);
        let begin_by = deadline - margin(time_left);
        let envelope = Envelope { handler, body, begin_by, deadline, is_nested, caller, span };
        let progress = self.queue_request(slot, &key, envelope, now, ctx);

        // An actor on this thread may already have responded. The next request can then reuse the outlet.
        if let Some(outcome) = outlet.take() {
            self.keys.spare_outlet = Some(outlet);
            return Admission::Done(outcome);
        }

        let max_held = match progress {
            KeyProgress::HandlersFinished => MAX_HELD_FOR_BACKUP,
            KeyProgress::Busy => MAX_HELD,
        };
        self.hold_or_defer(outlet, max_held, from, ticket, deadline)
    }

    /// Holds the response to a request whose outcome is not known yet. If `max_held` responses are already held,
    /// arranges for a separate [`Answer`] to `caller` instead.
    #[inline]
    fn hold_or_defer(
        &self,
        outlet: Arc<Outlet>,
        max_held: usize,
        caller: NodeId,
        ticket: u64,
        deadline: Instant,
    ) -> Admission {
        let load = self.keys.load.clone();
        if load.held.load() < max_held {
            return match self.settings.runner {
                Runner::Local(_) => Admission::Held(outlet, load),
                Runner::Threads(_) => Admission::HeldForWorker(outlet, load),
            };
        }

        let node = self.registry.node.clone();
        outlet
            .connect(move |outcome| send_answer(&node, load, &caller, Answer { ticket, outcome }, deadline));
        Admission::Deferred
    }

    /// Returns the value of [`Envelope::handler`] for a message type, or `None` if the actors do not handle it.
    #[inline]
    fn handler_index(&self, kind: &str) -> Option<usize> {
        let index = self.settings.request_types.iter().position(|request_type| request_type.kind == kind)?;
        Some(if kind == DeleteState::KIND { Envelope::DELETION } else { index })
    }

    /// Checks that this host can queue a request.
    ///
    /// Returns the first refusal that applies. The capacity is checked last, so only the requests that this host would
    /// otherwise serve count as overload.
    fn admit(&self, slot: Slot, request: &Incoming, now: Reading) -> Result<(), Refusal> {
        self.check_in_service(now)?;
        self.check_key_is_here(slot, request, now)?;
        self.check_may_serve_now(slot, request, now)?;

        if !self.keys.load.has_capacity(&request.from, request.body.len()) {
            self.keys.load.refused.fetch_add(1);
            return Err(Refusal::Busy);
        }
        Ok(())
    }

    /// Fails if this host has been taken out of service, or has no lease.
    #[inline]
    fn check_in_service(&self, now: Reading) -> Result<(), Refusal> {
        if self.permit.presence.is_revoked() {
            return Err(Refusal::Elsewhere(None));
        }
        if let PlacementSource::Lease(by_lease) = &self.source
            && !self.permit.may_run(now.lease)
        {
            return Err(Refusal::NoLease(by_lease.problem.clone()));
        }
        Ok(())
    }

    /// Fails with a redirect if the slot has another owner, or if the key's previous actor is still running.
    #[inline]
    fn check_key_is_here(&self, slot: Slot, request: &Incoming, now: Reading) -> Result<(), Refusal> {
        let previous_actor_host = self.busy_keys.host_of(slot, &request.key, &self.slots.local_host);
        let is_slot_elsewhere = self.slots.phase(slot) == Phase::Elsewhere;
        let is_key_elsewhere = previous_actor_host.is_some() || is_slot_elsewhere;

        if is_key_elsewhere && !self.moving_actor_accepts(slot, request, now) {
            let next_host = if is_slot_elsewhere { self.slots.owner(slot) } else { previous_actor_host };
            return Err(Refusal::Elsewhere(next_host.cloned()));
        }
        Ok(())
    }

    /// Fails while this host cannot safely serve one of its own keys. The caller retries after these refusals.
    #[inline]
    fn check_may_serve_now(&self, slot: Slot, request: &Incoming, now: Reading) -> Result<(), Refusal> {
        if !self.permit.may_begin_request(now.lease) {
            return Err(Refusal::OutOfTouch);
        }
        if self.must_not_start_actors_in(slot) && !self.moving_actor_accepts(slot, request, now) {
            return Err(Refusal::Moving);
        }

        // With `keep_state`, a response needs the key's latest state, and a peer that confirms the backup.
        if let Some(backups) = &self.backups
            && (backups.replication.is_stalled() || self.may_have_outdated_states(&request.from))
        {
            return Err(Refusal::OutOfTouch);
        }
        Ok(())
    }

    #[inline]
    fn must_not_start_actors_in(&self, slot: Slot) -> bool {
        // A suspended host is leaving. It has stopped its actors, and keeps its slots only to hand them off.
        if self.is_suspended() {
            return true;
        }
        // As long as no actor has run in the slot, the slot can still wait for the states of an unknown host.
        !self.slots.is_used(slot) && self.may_miss_hosts()
    }

    /// Returns whether the key's actor is stopping because of a move, but still begins this request. The actor does
    /// that because a request in progress may be waiting for a later one.
    fn moving_actor_accepts(&self, slot: Slot, request: &Incoming, now: Reading) -> bool {
        let Some(activation) = self.keys.activation(slot, &request.key) else { return false };
        request.kind != DeleteState::KIND
            && activation.begins_late_request(request.deadline, request.is_nested(), now)
    }

    /// Returns whether this node may be unaware of some hosts. That can happen just after the node has
    /// discovered its peers. An unknown host may hold actor states for slots that this host is serving.
    /// Always returns `false` in fenced placement.
    fn may_miss_hosts(&self) -> bool {
        let PlacementSource::View(by_view) = &self.source else { return false };
        if self.has_just_joined(by_view) || !self.has_synced_registry() || self.has_unread_host_changes() {
            return true;
        }

        // Nodes that join together may mark their registries complete by syncing with each other, before they
        // have the entries of the cluster.
        let has_joined_recently = by_view.is_new(clock::now());
        has_joined_recently && self.registry.read().table.may_lack_entries()
    }

    /// Returns whether the node has joined its peers since the host last updated the flags in `by_view`.
    fn has_just_joined(&self, by_view: &ByView) -> bool {
        // A closure, so that an established host does not read the join state for each request.
        let join_state = || self.registry.node.upgrade().map(|node| node.join_state());

        // The node was still looking for its cluster, and has finished.
        if by_view.is_detached && join_state().is_some_and(|state| state.is_ready()) {
            return true;
        }
        // The node had become ready without any peer, and has now met one.
        by_view.is_presumed_alone && join_state() == Some(JoinState::Joined)
    }

    /// Returns whether the other side of a partition may have newer states than those that `caller` would see here.
    #[inline]
    fn may_have_outdated_states(&self, caller: &NodeId) -> bool {
        let node = &self.registry.node;
        !self.is_fenced()
            && (self.partitions.has_returned(node) || self.partitions.is_from_other_side(node, caller))
    }
}
