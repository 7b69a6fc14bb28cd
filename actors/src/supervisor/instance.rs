//! The current instance of a supervised actor, and the mailbox that outlives it.
//!
//! A mailbox cannot be taken out of an actix context, so it never goes in. Each instance gets a fresh context, whose
//! addresses refer to the lasting mailbox, and a [`Feed`] in that context hands the messages to the instance.

use std::cell::{Cell, RefCell};
use std::mem;
use std::pin::Pin;
use std::rc::Rc;
use std::task;
use std::task::Poll;

use actix::dev::channel::AddressReceiver;
use actix::dev::{AsyncContextParts, ContextFut, ContextParts, EnvelopeProxy};
use actix::{Actor, ActorContext, ActorFuture, ActorFutureExt, Addr, AsyncContext, Context, fut};
use futures_core::Stream;

use super::Child;
use super::panic::catch;

/// The number of messages after which a feed yields, as actix's own mailbox does.
const MAX_MESSAGES_PER_POLL: usize = 256;

/// The mailbox that all instances of one actor share.
struct Mailbox<A: Actor> {
    messages: RefCell<AddressReceiver<A>>,
    /// Keeps weak addresses usable for as long as the actor runs.
    _addr: Addr<A>,
    has_handler_returned: Cell<bool>,
}

impl<A: Child> Mailbox<A> {
    /// Returns the state of an empty context, whose addresses and capacity are those of this mailbox.
    fn new_context(&self) -> ContextParts<A> {
        ContextParts::new(self.messages.borrow().sender_producer())
    }
}

/// What an actor consists of while it has no instance.
pub(super) struct Vacancy<A: Child> {
    /// The context for the next instance, with the futures that `restarting` has scheduled.
    parts: ContextParts<A>,
    mailbox: Rc<Mailbox<A>>,
}

impl<A: Child> Vacancy<A> {
    pub(super) fn new(messages: AddressReceiver<A>, addr: Addr<A>) -> Self {
        let messages = RefCell::new(messages);
        let mailbox = Rc::new(Mailbox { messages, _addr: addr, has_handler_returned: Cell::new(false) });
        Self { parts: mailbox.new_context(), mailbox }
    }
}

/// One instance of an actor, with its context.
pub(super) struct Instance<A: Child> {
    context: ContextFut<A, Context<A>>,
    /// The feed has the only other reference.
    mailbox: Rc<Mailbox<A>>,
    /// An address of the context's own, unused mailbox. Without it, actix would stop an actor whose feed is cancelled,
    /// and would not call `restarting`.
    _unused_addr: Addr<A>,
}

impl<A: Child> Instance<A> {
    /// Prepares `actor` to run. The first poll calls `started`.
    pub(super) fn new(actor: A, Vacancy { parts, mailbox }: Vacancy<A>) -> Self {
        let mut ctx = Context::new();
        *ctx.parts() = parts;
        // A context polls its futures in order, so messages precede what `started` spawns, as in plain actix.
        ctx.spawn(Feed(mailbox.clone()));
        // A context polls none of them while it waits, so `boot` precedes the first message.
        ctx.wait(fut::ready(()).map(|(), actor: &mut A, ctx| actor.boot(ctx)));

        let context = ctx.into_future(actor);
        Self { _unused_addr: context.address(), context, mailbox }
    }

    pub(super) fn ctx(&mut self) -> &mut Context<A> {
        self.context.ctx()
    }

    /// Returns whether a handler has returned since the previous call.
    pub(super) fn take_progress(&self) -> bool {
        self.mailbox.has_handler_returned.take()
    }

    /// Calls `restarting`, and drops the instance. `name` is for the log.
    pub(super) fn retire(mut self, name: &'static str) -> Vacancy<A> {
        let restarted = catch(|| {
            // The old context may list cancelled handles, whose numbers the next instance will reuse.
            *self.context.ctx().parts() = self.mailbox.new_context();
            self.context.restart();
        });
        let parts = mem::replace(self.context.ctx().parts(), self.mailbox.new_context());
        let vacancy = Vacancy { parts, mailbox: self.mailbox.clone() };

        // Dropping a context that is still running would call `stopping` and `stopped` on the broken instance.
        self.ctx().terminate();
        let dropped = catch(|| drop(self));

        for panic in [restarted.err(), dropped.err()].into_iter().flatten() {
            tracing::error!(actor = name, panic, "the old instance of an actor panicked during its restart");
        }
        vacancy
    }

    /// Runs the actor, and returns `Ready` once it has stopped.
    pub(super) fn poll(&mut self, cx: &mut task::Context<'_>) -> Poll<()> {
        let polled = Pin::new(&mut self.context).poll(cx);

        // In a handler, `ctx.handle()` refers to the feed, so the actor can cancel it by mistake.
        let has_feed = Rc::strong_count(&self.mailbox) > 1;
        if polled.is_pending() && !has_feed {
            let feed = Feed(self.mailbox.clone());
            self.ctx().spawn(feed);
            cx.waker().wake_by_ref();
        }
        polled
    }
}

/// The future that hands the messages of the lasting mailbox to an instance. It never completes.
struct Feed<A: Actor>(Rc<Mailbox<A>>);

impl<A: Child> ActorFuture<A> for Feed<A> {
    type Output = ();

    fn poll(
        self: Pin<&mut Self>,
        actor: &mut A,
        ctx: &mut Context<A>,
        cx: &mut task::Context<'_>,
    ) -> Poll<()> {
        let Self(mailbox) = &*self;
        let mut messages = mailbox.messages.borrow_mut();
        for _ in 0..MAX_MESSAGES_PER_POLL {
            if ctx.waiting() {
                return Poll::Pending;
            }
            let Poll::Ready(Some(mut message)) = Pin::new(&mut *messages).poll_next(cx) else {
                return Poll::Pending;
            };

            message.handle(actor, ctx);
            mailbox.has_handler_returned.set(true);
        }

        cx.waker().wake_by_ref();
        Poll::Pending
    }
}
