//! The mailbox that all instances of a supervised actor share, and the *feed*, which is the future that hands its
//! messages to an instance.
//!
//! A feed exists only while it has messages to hand over. A lasting future would make actix spin for good whenever the
//! actor cancels a future and terminates. It would also change the order in which actix polls the actor's own futures.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::task;
use std::task::{Poll, Waker};

use actix::dev::channel::AddressReceiver;
use actix::dev::{ContextParts, Envelope, EnvelopeProxy};
use actix::{ActorFuture, ActorFutureExt, Addr, AsyncContext, Context, SpawnHandle, fut};
use futures_core::Stream;

use super::Child;

/// The number of messages after which an actor yields to other tasks, as with actix's own mailbox.
const MAX_MESSAGES_PER_POLL: usize = 256;

pub(super) struct Mailbox<A: Child> {
    messages: RefCell<AddressReceiver<A>>,
    /// The first message, which was taken in order to see that there is one.
    first: Cell<Option<Envelope<A>>>,
    /// Keeps weak addresses usable for as long as the actor runs.
    _addr: Addr<A>,
    pub(super) has_handler_returned: Cell<bool>,
    /// The number of messages that the current poll of the instance may still handle.
    budget: Cell<usize>,
    /// Whether the instance's context is about to spawn a feed.
    is_feed_requested: Cell<bool>,
    latest_feed: Cell<Option<SpawnHandle>>,
}

impl<A: Child> Mailbox<A> {
    pub(super) fn new(messages: AddressReceiver<A>, addr: Addr<A>) -> Rc<Self> {
        Rc::new(Self {
            messages: RefCell::new(messages),
            first: Cell::new(None),
            _addr: addr,
            has_handler_returned: Cell::new(false),
            budget: Cell::new(0),
            is_feed_requested: Cell::new(false),
            latest_feed: Cell::new(None),
        })
    }

    /// Returns the state of an empty context, whose addresses and capacity are those of this mailbox.
    pub(super) fn new_context(&self) -> ContextParts<A> {
        ContextParts::new(self.messages.borrow().sender_producer())
    }

    /// Returns the first wait of a new instance, which actix runs after `started` and its waits. As in plain actix, the
    /// queued messages then precede the instance's futures.
    pub(super) fn first_feed(self: &Rc<Self>) -> impl ActorFuture<A, Output = ()> + use<A> {
        self.is_feed_requested.set(true);
        self.latest_feed.set(None);
        let mailbox = self.clone();
        fut::ready(()).map(move |(), actor, ctx| {
            mailbox.is_feed_requested.set(false);
            // The next call of `request_feed` registers the task's waker.
            mailbox.handle_messages(actor, ctx, &mut task::Context::from_waker(Waker::noop()));
        })
    }

    pub(super) fn begin_poll(&self) {
        self.budget.set(MAX_MESSAGES_PER_POLL);
    }

    /// Handles messages until the mailbox is empty or the actor waits.
    fn handle_messages(&self, actor: &mut A, ctx: &mut Context<A>, cx: &mut task::Context<'_>) {
        while !ctx.waiting()
            && let Some(mut message) = self.next_message(cx)
        {
            self.budget.update(|budget| budget - 1);
            message.handle(actor, ctx);
            self.has_handler_returned.set(true);
        }
    }

    fn next_message(&self, cx: &mut task::Context<'_>) -> Option<Envelope<A>> {
        if self.budget.get() == 0 {
            cx.waker().wake_by_ref();
            return None;
        }
        self.first.take().or_else(|| match Pin::new(&mut *self.messages.borrow_mut()).poll_next(cx) {
            Poll::Ready(message) => message,
            Poll::Pending => None,
        })
    }

    /// Lets the context spawn a feed if there is a message. Returns whether the context must be polled for that.
    pub(super) fn request_feed(self: &Rc<Self>, ctx: &mut Context<A>, cx: &mut task::Context<'_>) -> bool {
        // While a handler waits, the current handle remains that of its feed. The other futures get the next turn.
        let is_handler_waiting = self.latest_feed.get() == Some(ctx.handle());
        if is_handler_waiting || self.is_feed_requested.get() {
            return false;
        }
        let Some(message) = self.next_message(cx) else { return false };
        self.first.set(Some(message));

        // The actor may be in a wait, which must end without a feed in the context.
        self.is_feed_requested.set(true);
        let mailbox = self.clone();
        ctx.wait(fut::ready(()).map(move |(), _, ctx: &mut Context<A>| {
            mailbox.is_feed_requested.set(false);
            ctx.spawn(Feed { mailbox });
        }));
        true
    }
}

struct Feed<A: Child> {
    mailbox: Rc<Mailbox<A>>,
}

impl<A: Child> ActorFuture<A> for Feed<A> {
    type Output = ();

    fn poll(
        self: Pin<&mut Self>,
        actor: &mut A,
        ctx: &mut Context<A>,
        cx: &mut task::Context<'_>,
    ) -> Poll<()> {
        let handle = ctx.handle();
        self.mailbox.latest_feed.set(Some(handle));
        self.mailbox.handle_messages(actor, ctx, cx);

        // actix removes the futures that the handlers have cancelled only after a future that is pending.
        ctx.cancel_future(handle);
        Poll::Pending
    }
}
