//! Provides an additional mailbox for an actor, so that each message is handled inside its own tracing span.
//!
//! The ordinary mailbox cannot do this for two reasons: actix has no hook between a mailbox and a handler,
//! and a `Recipient` hides the type of its actor. So a future in the actor's context drains the additional
//! mailbox and calls the handlers directly.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context as Task, Poll, ready};

use actix::dev::channel::{AddressReceiver, channel};
use actix::dev::{Envelope, EnvelopeProxy, MessageResponse, ToEnvelope};
use actix::{Actor, ActorFuture, Addr, AsyncContext, Context, Handler, Message, Recipient};
use memberlist_protocol::internal::lock;
use tokio::sync::oneshot;
use tracing::Span;

use crate::messaging::channel::{CAPACITY, NoContext, poll_envelope};
use crate::messaging::handlers::Deadline;
use crate::messaging::traced_response::instrument_response;
use crate::public_types::handler_span::HandlerSpan;
use crate::supervisor::spawn::can_run_actors;

/// The number of messages to handle before yielding to other tasks, as in actix's mailbox.
const MAX_MESSAGES_PER_POLL: usize = 256;

/// The address of an actor whose handlers run inside the `tracing` span of each message.
///
/// A message from a peer has the span that the [`TraceHook`](crate::TraceHook) created. A local message has the span
/// that was current when it was sent. The span is current in `Handler::handle`, in a `ResponseFuture` and in a
/// `ResponseActFuture`. Other futures do not inherit the span, including those in an `AtomicResponse`, an
/// `ActorResponse` or a `Response`: call `tracing::Instrument::in_current_span` on them.
///
/// actix cannot run code between a mailbox and a handler, so this address gives the actor a second mailbox, which
/// enters the span. Messages to this address are therefore not ordered relative to messages to the actor's plain
/// `Addr`.
///
/// ```
/// # use actix::prelude::*;
/// # use actix_memberlist::{Cluster, PeerMessage, Stopped, TracedAddr};
/// # #[derive(Message, PeerMessage, serde::Serialize, serde::Deserialize)]
/// # #[rtype(result = "()")]
/// # struct Order;
/// # struct Shop;
/// # impl Actor for Shop { type Context = Context<Self>; }
/// # impl Handler<Order> for Shop { type Result = (); fn handle(&mut self, _: Order, _: &mut Context<Self>) {} }
/// # fn example(node: &Cluster) -> Result<(), Stopped> {
/// let shop = TracedAddr::start(Shop);
/// node.serve(shop.recipient::<Order>())?.detach();
/// # Ok(())
/// # }
/// ```
pub struct TracedAddr<A: Actor<Context = Context<A>>> {
    addr: Addr<Proxy<A>>,
}

impl<A: Actor<Context = Context<A>>> TracedAddr<A> {
    /// Starts an actor on the current arbiter, as `Actor::start` does.
    ///
    /// Outside an actix system, this logs an error, and returns the address of a stopped actor. Use
    /// [`handler_fn`](crate::handler_fn) there.
    pub fn start(actor: A) -> Self {
        let (addr, mailbox) = Self::with_mailbox(CAPACITY);
        if !can_run_actors() {
            tracing::error!(
                actor = std::any::type_name::<A>(),
                "cannot start an actor outside an actix system; use #[actix::main] or `handler_fn`"
            );
            return addr;
        }

        A::create(|ctx| {
            mailbox.attach(ctx);
            actor
        });
        addr
    }

    /// Creates an address and its mailbox without starting an actor. Use this if the actor is started in
    /// another way, such as by a supervisor. The actor must store the mailbox and
    /// [attach](TracedMailbox::attach) it to its context. `capacity` is the size of the mailbox in messages;
    /// actix's default is 16.
    pub fn with_mailbox(capacity: usize) -> (Self, TracedMailbox<A>) {
        let (sender, receiver) = channel(capacity);
        let mailbox = TracedMailbox { receiver: Arc::new(Mutex::new(receiver)) };
        (Self { addr: Addr::new(sender) }, mailbox)
    }

    /// Returns a `Recipient` for one type of message.
    pub fn recipient<M>(&self) -> Recipient<M>
    where
        A: Handler<M>,
        M: Message<Result: Send> + Send + 'static,
    {
        self.addr.clone().recipient()
    }
}

impl<A, M> From<TracedAddr<A>> for Recipient<M>
where
    A: Actor<Context = Context<A>> + Handler<M>,
    M: Message<Result: Send> + Send + 'static,
{
    fn from(traced: TracedAddr<A>) -> Self {
        traced.addr.recipient()
    }
}

impl<A: Actor<Context = Context<A>>> Clone for TracedAddr<A> {
    fn clone(&self) -> Self {
        Self { addr: self.addr.clone() }
    }
}

impl<A: Actor<Context = Context<A>>> fmt::Debug for TracedAddr<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TracedAddr").finish_non_exhaustive()
    }
}

/// The receiving end of a [`TracedAddr`].
pub struct TracedMailbox<A: Actor<Context = Context<A>>> {
    receiver: Arc<Mutex<AddressReceiver<Proxy<A>>>>,
}

impl<A: Actor<Context = Context<A>>> TracedMailbox<A> {
    /// Attaches this mailbox to the actor's context, so that the actor handles its messages. Call this in
    /// `Actor::started`, because restarting the actor removes the mailbox from the context.
    pub fn attach(&self, ctx: &mut Context<A>) {
        let mailbox = Self { receiver: self.receiver.clone() };
        ctx.spawn(Attached { mailbox, _addr: ctx.address() });
    }
}

impl<A: Actor<Context = Context<A>>> fmt::Debug for TracedMailbox<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TracedMailbox").finish_non_exhaustive()
    }
}

/// A future that runs in the actor's context, and passes each message from a `TracedMailbox` to the actor's
/// handler. The future completes once all addresses of the mailbox have been dropped.
struct Attached<A: Actor<Context = Context<A>>> {
    mailbox: TracedMailbox<A>,
    /// Keeps an ordinary `Addr` of the actor alive, because a supervisor restarts an actor only while such an
    /// address exists.
    _addr: Addr<A>,
}

impl<A: Actor<Context = Context<A>>> ActorFuture<A> for Attached<A> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, actor: &mut A, ctx: &mut Context<A>, task: &mut Task<'_>) -> Poll<()> {
        for _ in 0..MAX_MESSAGES_PER_POLL {
            // The actor is paused by `Context::wait`. The context polls this future again when the pause
            // ends.
            if ctx.waiting() {
                return Poll::Pending;
            }

            let polled = poll_envelope(&mut lock(&self.mailbox.receiver), task);
            let Some(mut envelope) = ready!(polled) else { return Poll::Ready(()) };

            // Handling the envelope only moves its closure into the proxy.
            let mut proxy = Proxy { call: None };
            envelope.handle(&mut proxy, &mut NoContext);
            if let Some(call) = proxy.call {
                call(actor, ctx);
            }
        }

        task.waker().wake_by_ref();
        Poll::Pending
    }
}

/// A closure that passes one message to the actor's handler.
type Call<A> = Box<dyn FnOnce(&mut A, &mut Context<A>) + Send>;

/// A placeholder actor type for the `Addr` inside a `TracedAddr`. Using a separate type lets this module
/// control how messages are packed into actix envelopes. This actor is never started.
struct Proxy<A: Actor<Context = Context<A>>> {
    call: Option<Call<A>>,
}

impl<A: Actor<Context = Context<A>>> Actor for Proxy<A> {
    type Context = NoContext;
}

impl<A: Actor<Context = Context<A>>> EnvelopeProxy<Self> for Proxy<A> {
    fn handle(&mut self, proxy: &mut Self, _: &mut NoContext) {
        proxy.call = self.call.take();
    }
}

impl<A: Actor<Context = Context<A>> + Handler<M>, M: Message> Handler<M> for Proxy<A> {
    type Result = NoContext;

    fn handle(&mut self, _: M, _: &mut NoContext) -> NoContext {
        NoContext
    }
}

impl<A: Actor<Context = Context<A>>, M: Message> MessageResponse<Proxy<A>, M> for NoContext {
    fn handle(self, _: &mut Self, _: Option<oneshot::Sender<M::Result>>) {}
}

impl<A, M> ToEnvelope<Proxy<A>, M> for NoContext
where
    A: Actor<Context = Context<A>> + Handler<M>,
    M: Message<Result: Send> + Send + 'static,
{
    fn pack(message: M, responder: Option<oneshot::Sender<M::Result>>) -> Envelope<Proxy<A>> {
        // This runs on the sender's thread, where the node offers the span and the deadline of a peer's message.
        let span = HandlerSpan::offered().get().cloned().unwrap_or_else(Span::current);
        let deadline = Deadline::take();

        let call: Call<A> = Box::new(move |actor, ctx| {
            let is_cancelled = responder.as_ref().is_some_and(oneshot::Sender::is_closed);
            if is_cancelled || deadline.is_some_and(Deadline::has_passed) {
                return;
            }

            let _entered = span.enter();
            let mut response = actor.handle(message, ctx);
            instrument_response::<A, M>(&mut response, &span);
            response.handle(ctx, responder);
        });
        Envelope::with_proxy(Box::new(Proxy { call: Some(call) }))
    }
}
