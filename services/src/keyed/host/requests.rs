//! Admission of requests on a host, and delivery of their outcomes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::dev::MessageResponse;
use actix::prelude::*;
use actix_memberlist::internal::{LibraryHandlers, now};
use actix_memberlist::{
    Cluster, JoinState, NodeId, PeerMessage, Request, SendError, Stopped, Subscription, WeakCluster,
};
use bytes::Bytes;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout_at;
use tracing::Span;

use super::{Host, Source};
use crate::keyed::activation::Activation;
use crate::keyed::activation::runner::Runner;
use crate::keyed::clock;
use crate::keyed::handoff::slot::Phase;
use crate::keyed::routing::messages::{Answer, Deliver, IS_NESTED, Outcome, Refusal, Reply};
use crate::keyed::routing::queue::{Caller, Envelope, Load, Outlet, margin};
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
                LibraryHandlers(node).serve_requests_at::<Deliver<M>>(number, host.clone().recipient())
            },
        }
    }
}

/// A type-erased request to a keyed actor, as received by a host.
struct Incoming {
    from: NodeId,
    deadline: Instant,
    kind: &'static str,
    key: Arc<str>,
    ticket: u64,
    body: Bytes,
    span: Option<Box<Span>>,
}

impl<M: PeerMessage> Handler<Request<Deliver<M>>> for Host {
    type Result = Admission;

    fn handle(&mut self, request: Request<Deliver<M>>, ctx: &mut Context<Self>) -> Self::Result {
        // Only the handler enters the span. The start of the actor and the host's own work are not part of
        // the trace.
        let span = Some(request.span()).filter(|span| !span.is_disabled()).map(Box::new);
        let Request { from, deadline, msg: Deliver { key, ticket, body, .. }, .. } = request;
        let deadline = deadline.unwrap_or_else(|| now() + NO_DEADLINE);
        self.receive(Incoming { from, deadline, kind: M::KIND, key, ticket, body, span }, ctx)
    }
}

/// The way in which a host responds to a request.
pub(crate) enum Admission {
    /// The request was rejected, or its actor has answered immediately.
    Done(Outcome),
    /// The host responds when the outcome is known.
    Held(Arc<Outlet>, Arc<Load>),
    /// The same for an actor on a worker thread. The host's own thread must send the response, because the
    /// node delivers further requests on the thread from which a handler's first response comes.
    HeldForWorker(Arc<Outlet>, Arc<Load>),
    /// The host responds that the outcome will arrive later in an [`Answer`].
    Deferred,
}

impl<M: PeerMessage> MessageResponse<Host, Request<Deliver<M>>> for Admission {
    fn handle(self, _: &mut Context<Host>, response: Option<oneshot::Sender<Reply<M::Result>>>) {
        let respond = |outcome| drop(response.map(|response| response.send(Reply { outcome, of: None })));
        match self {
            Self::Done(outcome) => respond(Some(outcome)),
            Self::Held(outlet, load) => {
                load.held.fetch_add(1);
                outlet.connect(move |outcome| {
                    load.held.fetch_sub(1);
                    respond(Some(outcome));
                });
            }
            Self::HeldForWorker(outlet, load) => {
                load.held.fetch_add(1);
                let (sender, outcome) = oneshot::channel();
                outlet.connect(move |outcome| drop(sender.send(outcome)));
                // The task must outlive the host, which refuses its queued requests when it is dropped.
                #[expect(clippy::disallowed_methods, reason = "the task runs no application code")]
                actix::spawn(async move {
                    let outcome = outcome.await.unwrap_or(Outcome::Interrupted);
                    load.held.fetch_sub(1);
                    respond(Some(outcome));
                });
            }
            Self::Deferred => respond(None),
        }
    }
}

impl Host {
    /// Adds a request to its key's queue, or rejects the request.
    fn receive(&mut self, request: Incoming, ctx: &mut Context<Self>) -> Admission {
        let (slot, now) = (slot_of(&request.key), now());
        let handler = self.settings.served.iter().position(|served| served.kind == request.kind);
        let admitted = self.admit(slot, &request, clock::from_monotonic(now));
        let handler = match admitted.and(handler.ok_or(Refusal::Undecodable)) {
            Ok(handler) => handler,
            Err(why) => return Admission::Done(Outcome::Refused(why)),
        };
        let Incoming { from, deadline, key, ticket, body, span, .. } = request;
        let outlet = Arc::<Outlet>::default();
        let caller = Caller::new(&self.keys.load, key.len() + body.len(), outlet.clone());
        let expires = deadline - margin(deadline.saturating_duration_since(now));
        let is_handled =
            self.queue(slot, key, Envelope { handler, body, expires, deadline, caller, span }, ctx);
        let max_held = if is_handled { MAX_HELD_FOR_BACKUP } else { MAX_HELD };
        let load = &self.keys.load;
        match outlet.take() {
            Some(outcome) => Admission::Done(outcome),
            None if load.held.load() < max_held => match self.settings.runner {
                Runner::Local(_) => Admission::Held(outlet, load.clone()),
                Runner::Threads(_) => Admission::HeldForWorker(outlet, load.clone()),
            },
            None => {
                let (node, budget) = (self.inner.node.clone(), load.answer_budget.clone());
                outlet.connect(move |outcome| {
                    answer(&node, budget, &from, Answer { ticket, outcome }, deadline)
                });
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
        let lacks_entries =
            || by_view.is_new(clock::now()) && !self.inner.read().registry.unconfirmed().is_empty();
        let join_state = || self.inner.node.upgrade().map(|node| node.join_state());
        let has_just_joined = by_view.is_detached && join_state().is_some_and(|state| state.is_ready())
            || by_view.is_presumed_alone && join_state() == Some(JoinState::Joined);
        has_just_joined
            || !*self.inner.complete.borrow()
            || self.hosts_changed.has_changed().unwrap_or(false)
            || lacks_entries()
    }

    /// Checks that this host can queue a request.
    fn admit(&mut self, slot: Slot, request: &Incoming, now: Instant) -> Result<(), Refusal> {
        if self.permit.presence.is_revoked() {
            return Err(Refusal::Elsewhere(None));
        }
        if let Source::Lease(by_lease) = &self.source
            && !self.permit.may_run(now)
        {
            return Err(Refusal::NoLease(by_lease.problem.clone()));
        }
        let serves_late = |actor: &Arc<Activation>| request.ticket & IS_NESTED != 0 && actor.serves_late();
        let busy_on = self.busy_keys.host_of(slot, &request.key, &self.slots.me);
        if (busy_on.is_some() || self.slots.phase(slot) == Phase::Elsewhere)
            && !self.keys.activation(slot, &request.key).is_some_and(serves_late)
        {
            let owner =
                busy_on.filter(|_| self.slots.phase(slot) != Phase::Elsewhere).or(self.slots.owner(slot));
            return Err(Refusal::Elsewhere(owner.cloned()));
        }
        if !self.permit.may_begin_request(now) {
            return Err(Refusal::OutOfTouch);
        }
        if self.is_suspended() || !self.slots.is_used(slot) && self.may_miss_hosts() {
            return Err(Refusal::Moving);
        }
        let may_be_outdated = || {
            let node = &self.inner.node;
            matches!(self.source, Source::View(_))
                && (self.partitions.has_returned(node)
                    || self.partitions.is_from_other_side(node, &request.from))
        };
        if self.store.is_some() && (self.backups.is_stalled() || may_be_outdated()) {
            return Err(Refusal::OutOfTouch);
        }
        if !(self.keys.load.has_capacity(request.body.len()) && self.keys.has_capacity(slot, &request.key)) {
            self.reporter.borrow_mut().stats.refused += 1;
            return Err(Refusal::Busy);
        }
        Ok(())
    }
}

/// Sends the outcome of a request to the requesting node as a separate message. If sending fails, the request
/// times out on that node.
fn answer(node: &WeakCluster, budget: Arc<Semaphore>, to: &NodeId, answer: Answer, deadline: Instant) {
    let Some(node) = node.upgrade() else { return };
    let is_own = node.with_view(|view| view.local().id == *to);
    let Some(peer) = (if is_own { Some(node.loopback()) } else { node.peer(to) }) else { return };
    match peer.send(&answer) {
        Err(SendError::Full) => {
            let bytes = if let Outcome::Done(result) = &answer.outcome { result.len() } else { 0 };
            let Ok(budget) = budget.try_acquire_many_owned(u32::try_from(bytes + 512).unwrap_or(u32::MAX))
            else {
                return;
            };
            let _ = node.spawn(async move {
                let _ = timeout_at(deadline.into(), peer.send_wait(&answer)).await;
                drop(budget);
            });
        }
        Err(error @ SendError::TooLarge { .. }) => {
            let _ = peer.send(&Answer { outcome: Outcome::Unsendable(error.to_string()), ..answer });
        }
        _ => {}
    }
}
