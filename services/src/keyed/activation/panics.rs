//! Catches the panics of an actor's handlers, futures and `Drop` implementation.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::task::{Context as Task, Poll};

use actix::dev::ContextFut;
use actix::prelude::*;
use actix_memberlist::internal::panic_error;
use futures_util::FutureExt;

/// Calls application code and catches panics. If the code panics, returns the panic message as the error.
pub(crate) fn catch<T>(call: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(call)).map_err(panic_error)
}

/// An actor together with its context. If this value is dropped before the actor has stopped, none of the
/// actor's code runs except its `Drop` implementation.
pub(crate) struct Running<A: Actor<Context = Context<A>>>(pub(super) Option<ContextFut<A, Context<A>>>);

impl<A: Actor<Context = Context<A>>> Running<A> {
    pub(crate) fn new(ctx: Context<A>, actor: A) -> Self {
        Self(Some(ctx.into_future(actor)))
    }

    /// Polls the actor, and drops it when it ends. If the actor panics, returns the panic message as the
    /// error.
    pub(crate) fn poll(&mut self, cx: &mut Task<'_>) -> Poll<Result<(), String>> {
        let Some(actor) = &mut self.0 else { return Poll::Ready(Ok(())) };
        let ended = match catch(|| actor.poll_unpin(cx)) {
            Ok(Poll::Pending) => return Poll::Pending,
            ended => ended.map(drop),
        };
        Poll::Ready(ended.and(catch(|| *self = Self(None))))
    }
}

impl<A: Actor<Context = Context<A>>> Drop for Running<A> {
    fn drop(&mut self) {
        // Without this, actix would poll the actor once more.
        self.0.iter_mut().for_each(|actor| actor.ctx().terminate());
    }
}
