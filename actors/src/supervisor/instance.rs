//! The current instance of a supervised actor.
//!
//! A mailbox cannot be taken out of an actix context, so it never goes in. Each instance gets a fresh context, whose
//! addresses refer to the lasting [`Mailbox`].

use std::mem;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::task;
use std::task::Poll;

use actix::dev::{AsyncContextParts, ContextFut, ContextParts};
use actix::{ActorContext, ActorFuture, ActorFutureExt, Addr, AsyncContext, Context, SpawnHandle, fut};

use super::Child;
use super::feed::Mailbox;
use super::first_starts::HasStarted;
use super::panic::catch;

/// The state of an actor that has no instance.
pub(super) struct Vacancy<A: Child> {
    /// The context in which `restarting` has scheduled futures for the next instance.
    scheduled: Option<ContextParts<A>>,
    mailbox: Rc<Mailbox<A>>,
    has_started: Option<HasStarted>,
}

impl<A: Child> Vacancy<A> {
    pub(super) fn new(mailbox: Rc<Mailbox<A>>, has_started: Option<HasStarted>) -> Self {
        Self { scheduled: None, mailbox, has_started }
    }
}

/// One instance of an actor, with its context.
pub(super) struct Instance<A: Child> {
    context: ContextFut<A, Context<A>>,
    mailbox: Rc<Mailbox<A>>,
    /// Set if a startup waits for the actor, until a poll has returned.
    has_started: Option<HasStarted>,
    /// An address of the context's own, unused mailbox. Without it, actix would stop an actor that has no futures, and
    /// would not call `restarting`.
    _unused_addr: Addr<A>,
}

impl<A: Child> Instance<A> {
    /// Prepares `actor` to run. The first poll calls `started`.
    pub(super) fn new(actor: A, Vacancy { scheduled, mailbox, has_started }: Vacancy<A>) -> Self {
        let mut ctx = Context::new();
        *ctx.parts() = mailbox.new_context();

        // The latest wait runs first. A panic in one of the first messages must not look like a panic in `started`.
        ctx.wait(mailbox.first_feed());
        if let Some(has_started) = has_started.clone() {
            ctx.wait(fut::ready(()).map(move |(), _, _| has_started.store(true, Relaxed)));
        }

        if let Some(mut scheduled) = scheduled {
            // Both contexts count their handles from 1. Use up those of the scheduled futures, so that the new instance
            // cannot cancel one of them by mistake. A placeholder that completed immediately would reorder the futures.
            let first_unused = scheduled.spawn(fut::ready(()));
            let mut last_handle = SpawnHandle::default();
            while last_handle.next() != first_unused {
                last_handle = ctx.spawn(fut::wrap_future(tokio::task::yield_now()));
            }
            ctx.wait(adopt(scheduled));
        }

        let context = ctx.into_future(actor);
        Self { _unused_addr: context.address(), context, mailbox, has_started }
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
        let vacancy = Vacancy {
            scheduled: Some(scheduled),
            mailbox: self.mailbox.clone(),
            has_started: self.has_started.take(),
        };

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
        self.mailbox.begin_poll();
        self.mailbox.request_feed(self.context.ctx(), cx);
        loop {
            let polled = Pin::new(&mut self.context).poll(cx);
            if let Some(has_started) = self.has_started.take() {
                has_started.store(true, Relaxed);
            }

            // A feed ends at a wait, which may be over by now.
            if polled.is_ready() || !self.mailbox.request_feed(self.context.ctx(), cx) {
                return polled;
            }
        }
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
