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
use actix::{
    Actor, ActorContext, ActorFuture, ActorFutureExt, Addr, AsyncContext, Context, SpawnHandle, fut,
};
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

/// The state of an actor that has no instance.
pub(super) struct Vacancy<A: Child> {
    /// The context in which `restarting` has scheduled futures for the next instance.
    scheduled: Option<ContextParts<A>>,
    mailbox: Rc<Mailbox<A>>,
}

impl<A: Child> Vacancy<A> {
    pub(super) fn new(messages: AddressReceiver<A>, addr: Addr<A>) -> Self {
        let messages = RefCell::new(messages);
        let mailbox = Rc::new(Mailbox { messages, _addr: addr, has_handler_returned: Cell::new(false) });
        Self { scheduled: None, mailbox }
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
    pub(super) fn new(actor: A, Vacancy { scheduled, mailbox }: Vacancy<A>) -> Self {
        let mut ctx = Context::new();
        *ctx.parts() = mailbox.new_context();
        let mut last_handle = ctx.spawn(Feed::new(&mailbox));

        if let Some(mut scheduled) = scheduled {
            // Both contexts count their handles from 1. Use up those of the scheduled futures, so that the new instance
            // cannot cancel one of them by mistake. A placeholder that completed would reorder the futures behind it.
            let last_scheduled = scheduled.spawn(fut::ready(()));
            while last_handle != last_scheduled {
                last_handle = ctx.spawn(fut::wrap_future(std::future::pending()));
            }
            ctx.wait(adopt(scheduled));
        }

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
        let scheduled = mem::replace(self.context.ctx().parts(), self.mailbox.new_context());
        let vacancy = Vacancy { scheduled: Some(scheduled), mailbox: self.mailbox.clone() };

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
            let feed = Feed::new(&self.mailbox);
            self.ctx().spawn(feed);
            cx.waker().wake_by_ref();
        }
        polled
    }
}

/// Returns a future for `ctx.wait` that moves the futures of `scheduled` into the running context, behind its own.
///
/// actix takes over a context's new futures after each wait, so it is enough to put `scheduled` in place between two
/// waits. The handles that `scheduled` has cancelled are those of the old instance, and stay behind.
fn adopt<A: Child>(scheduled: ContextParts<A>) -> impl ActorFuture<A, Output = ()> {
    fut::ready(()).map(move |(), _, ctx: &mut Context<A>| {
        let own = mem::replace(ctx.parts(), scheduled);
        ctx.wait(fut::ready(()).map(move |(), _, ctx: &mut Context<A>| *ctx.parts() = own));
    })
}

/// The future that hands the messages of the lasting mailbox to an instance. It never completes.
///
/// actix begins each pass over a context's futures at the first one, and ends the pass at a future that waits. The feed
/// must therefore stay first, or streams whose handlers wait could starve it.
struct Feed<A: Actor> {
    mailbox: Rc<Mailbox<A>>,
    /// Whether the feed's previous turn has ended the pass.
    has_waited: bool,
}

impl<A: Child> Feed<A> {
    fn new(mailbox: &Rc<Mailbox<A>>) -> Self {
        Self { mailbox: mailbox.clone(), has_waited: false }
    }

    /// Handles messages until the mailbox is empty or the actor waits.
    fn handle_messages(&self, actor: &mut A, ctx: &mut Context<A>, cx: &mut task::Context<'_>) {
        let mut messages = self.mailbox.messages.borrow_mut();
        for _ in 0..MAX_MESSAGES_PER_POLL {
            if ctx.waiting() {
                return;
            }
            let Poll::Ready(Some(mut message)) = Pin::new(&mut *messages).poll_next(cx) else { return };

            message.handle(actor, ctx);
            self.mailbox.has_handler_returned.set(true);
        }
        cx.waker().wake_by_ref();
    }
}

impl<A: Child> ActorFuture<A> for Feed<A> {
    type Output = ();

    fn poll(
        mut self: Pin<&mut Self>,
        actor: &mut A,
        ctx: &mut Context<A>,
        cx: &mut task::Context<'_>,
    ) -> Poll<()> {
        // Skip one turn after a wait, or handlers that wait could starve the other futures.
        if mem::take(&mut self.has_waited) {
            // A new future makes actix begin another pass, without yielding to other tasks.
            ctx.spawn(fut::ready(()));
        } else {
            self.handle_messages(actor, ctx, cx);
        }

        if ctx.waiting() {
            self.has_waited = true;
            // actix moves a future that waits to the end, unless it also cancels one. No future has this handle.
            ctx.cancel_future(SpawnHandle::default());
        }
        Poll::Pending
    }
}
