//! Catches the panics of an actor's handlers, futures and `Drop` implementation.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::task::{self, Poll};

use actix::dev::ContextFut;
use actix::prelude::*;
use actix_memberlist::internal::panic_error;
use futures_util::FutureExt;

/// Calls application code and catches panics. If the code panics, returns the panic message as the error.
pub(crate) fn catch<T>(call: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(call)).map_err(panic_error)
}

/// An actor together with its context, whose panics are caught. If this value is dropped before the actor has
/// stopped, none of the actor's code runs except its `Drop` implementation.
pub(crate) struct GuardedActor<A: Actor<Context = Context<A>>> {
    /// `None` once the actor has been dropped.
    future: Option<ContextFut<A, Context<A>>>,
}

impl<A: Actor<Context = Context<A>>> GuardedActor<A> {
    pub(crate) fn new(ctx: Context<A>, actor: A) -> Self {
        Self { future: Some(ctx.into_future(actor)) }
    }

    pub(super) fn is_alive(&self) -> bool {
        self.future.is_some()
    }

    pub(super) fn context(&mut self) -> Option<&mut Context<A>> {
        self.future.as_mut().map(ContextFut::ctx)
    }

    /// Polls the actor, and drops it when it ends. If the actor panics, returns the panic message as the
    /// error.
    pub(crate) fn poll(&mut self, cx: &mut task::Context<'_>) -> Poll<Result<(), String>> {
        let Some(future) = &mut self.future else { return Poll::Ready(Ok(())) };
        let run_result = match catch(|| future.poll_unpin(cx)) {
            Ok(Poll::Pending) => return Poll::Pending,
            Ok(Poll::Ready(())) => Ok(()),
            Err(panic) => Err(panic),
        };

        let drop_result = self.drop_actor();
        Poll::Ready(run_result.and(drop_result))
    }

    /// Drops the actor. If its `Drop` implementation panics, returns the panic message as the error.
    pub(super) fn drop_actor(&mut self) -> Result<(), String> {
        // The whole value is replaced, so that the `Drop` implementation below runs.
        catch(|| *self = Self { future: None })
    }
}

impl<A: Actor<Context = Context<A>>> Drop for GuardedActor<A> {
    fn drop(&mut self) {
        // Without this, actix would poll the actor once more.
        if let Some(ctx) = self.context() {
            ctx.terminate();
        }
    }
}
