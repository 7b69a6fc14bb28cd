//! Finds out whether an actor has started timers, streams or other futures of its own.
//!
//! actix does not list the futures of a context, but gives them consecutive handles. This module therefore spawns an
//! empty future, the probe. If the probe's handle skips a number, the actor has spawned a future in between.

use std::cell::Cell;
use std::pin::Pin;
use std::task::{self, Poll};

use actix::prelude::*;

#[derive(Default)]
pub(super) struct OwnFutures {
    /// The handle of the last future that is accounted for.
    last_handle: Cell<SpawnHandle>,
    has_any: Cell<bool>,
    had_address: Cell<bool>,
}

impl OwnFutures {
    /// Accounts for a future that is not the actor's own: the [pump](super::pump), or the response of a handler.
    pub(super) fn exclude_one(&self) {
        self.last_handle.set(self.last_handle.get().next());
    }

    /// Returns whether the actor has started a future since the last call.
    pub(super) fn detect_new<A: Actor<Context = Context<A>>>(&self, ctx: &mut Context<A>) -> bool {
        let expected_handle = self.last_handle.get().next();
        let probe_handle = ctx.spawn(Probe);
        self.last_handle.set(probe_handle);

        let has_new = probe_handle != expected_handle;
        if has_new {
            self.has_any.set(true);
        }
        has_new
    }

    /// Returns whether the actor has ever had a future or an address, and so can run without requests.
    pub(super) fn had_work<A: Actor<Context = Context<A>>>(&self, ctx: &mut Context<A>) -> bool {
        if ctx.connected() {
            self.had_address.set(true);
        }
        self.had_address.get() || self.has_any() || self.detect_new(ctx)
    }

    /// Returns whether any call of [`detect_new`](Self::detect_new) has found a future.
    pub(super) fn has_any(&self) -> bool {
        self.has_any.get()
    }
}

/// A future without a size, so that spawning it allocates nothing.
struct Probe;

impl<A: Actor> ActorFuture<A> for Probe {
    type Output = ();

    fn poll(self: Pin<&mut Self>, _: &mut A, _: &mut A::Context, _: &mut task::Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }
}
