//! Finds out whether an actor has started timers, streams or other futures of its own.
//!
//! actix does not list the futures of a context, but numbers them. The number of one more future therefore shows how
//! many there have been.

use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context as Task, Poll};

use actix::prelude::*;

#[derive(Default)]
pub(super) struct OwnFutures {
    /// The number of the last future that is accounted for.
    last: Cell<SpawnHandle>,
    has_any: Cell<bool>,
}

impl OwnFutures {
    /// Accounts for a future that is not the actor's own: the pump, or the response of a handler.
    pub(super) fn exclude_one(&self) {
        self.last.set(self.last.get().next());
    }

    /// Returns whether the actor has started a future since the last call.
    pub(super) fn check<A: Actor<Context = Context<A>>>(&self, ctx: &mut Context<A>) -> bool {
        let number = ctx.spawn(Probe);
        let has_new = self.last.replace(number).next() != number;
        self.has_any.set(self.has_any() || has_new);
        has_new
    }

    /// Returns whether any [check](Self::check) has found a future.
    pub(super) fn has_any(&self) -> bool {
        self.has_any.get()
    }
}

/// A future without a size, so that spawning it allocates nothing.
struct Probe;

impl<A: Actor> ActorFuture<A> for Probe {
    type Output = ();

    fn poll(self: Pin<&mut Self>, _: &mut A, _: &mut A::Context, _: &mut Task<'_>) -> Poll<()> {
        Poll::Ready(())
    }
}
