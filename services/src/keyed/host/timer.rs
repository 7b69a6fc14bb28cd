//! The one timer of a host, which calls [`Host::advance`].
//!
//! The timer is reset instead of replaced. After each `run_later`, actix would poll all other futures of the host again,
//! which costs an idle host half as much as `advance` itself.

use std::pin::Pin;
use std::task::{self, Poll, ready};
use std::time::{Duration, Instant};

use actix::prelude::*;
use tokio::time::{Sleep, sleep};

use super::Host;
use crate::keyed::clock;

/// The delay of [`Timer::advance_soon`], which tokio rounds up to its next millisecond.
const MIN_DELAY: Duration = Duration::from_micros(1);

pub(super) struct Timer {
    /// The time of the next call, by the [lease clock](clock).
    due: Option<Instant>,
    sleep: Pin<Box<Sleep>>,
}

impl Timer {
    pub(super) fn new() -> Self {
        Self { due: None, sleep: Box::pin(sleep(Duration::ZERO)) }
    }

    /// Schedules the call for the time `due`, unless it is already scheduled earlier.
    pub(super) fn advance_at(&mut self, due: Instant) {
        if self.due.is_some_and(|scheduled| scheduled <= due) {
            return;
        }

        let delay = due.saturating_duration_since(clock::now());
        self.due = Some(due);
        self.sleep.as_mut().reset(tokio::time::Instant::now() + delay);
    }

    /// Schedules the call to run very soon, so that all events in the current millisecond are handled by one
    /// call.
    pub(super) fn advance_soon(&mut self) {
        self.advance_at(clock::now() + MIN_DELAY);
    }
}

/// Advances the host whenever its timer expires. Each call of `advance` sets the timer again, or stops the host.
pub(super) struct Ticks;

impl ActorFuture<Host> for Ticks {
    type Output = ();

    fn poll(
        self: Pin<&mut Self>,
        host: &mut Host,
        ctx: &mut Context<Host>,
        cx: &mut task::Context<'_>,
    ) -> Poll<()> {
        while ctx.state().alive() {
            ready!(host.timer.sleep.as_mut().poll(cx));
            host.timer.due = None;
            host.advance(ctx);
        }
        Poll::Ready(())
    }
}
