//! The registry's work that grows with its size. Each function does one slice, and schedules the next.

use std::time::Duration;

use actix::prelude::*;

use super::Exchange;
use crate::registry::replica::SLICE;

/// The delay between two slices, in which the node's other tasks run.
const SLICE_INTERVAL: Duration = Duration::from_millis(1);

/// The number of local actors that one slice checks. A check is much cheaper than a removal.
const MAX_CHECKED: usize = 8 * SLICE;

impl Exchange {
    /// Applies the remaining effects of membership changes.
    pub(super) fn settle(&mut self, ctx: &mut Context<Self>) {
        let Some(inner) = self.inner.upgrade() else { return };
        let has_more_claims = inner.end_claims_without_quorum();
        if self.is_settling || !has_more_claims && inner.read().registry.is_settled() {
            return;
        }
        self.is_settling = true;
        ctx.run_later(SLICE_INTERVAL, move |this, ctx| {
            let mut state = inner.write();
            let removed = state.settle();
            inner.finish(state, removed);
            this.is_settling = false;
            this.settle(ctx);
        });
    }

    /// Ends the registrations of the stopped actors, starting at the registration number `first`.
    pub(super) fn withdraw_stopped(&mut self, first: u64, ctx: &mut Context<Self>) {
        let Some(inner) = self.inner.upgrade() else { return };
        let (state, mut stopped, mut next) = (inner.read(), Vec::new(), None);
        for (checked, (number, own)) in state.own.range(first..).enumerate() {
            if checked == MAX_CHECKED || stopped.len() == SLICE {
                next = Some(*number);
                break;
            }
            stopped.extend((!(own.is_connected)()).then_some(*number));
        }
        drop(state);
        stopped.into_iter().for_each(|number| inner.withdraw_stopped(number));
        self.is_withdrawing = next.is_some();
        if let Some(next) = next {
            ctx.run_later(SLICE_INTERVAL, move |this, ctx| this.withdraw_stopped(next, ctx));
        }
    }
}

/// Lets the node's other tasks run before the actor handles its next message, if this message had many `changes`.
/// actix would otherwise handle its whole mailbox in one step.
pub(super) fn yield_after(changes: usize, ctx: &mut Context<Exchange>) {
    if changes > SLICE / 64 {
        ctx.wait(fut::wrap_future(tokio::task::yield_now()));
    }
}
