//! The background work that grows with the size of the registry.
//!
//! This work must not block the node's thread, so it is divided into *slices* of a limited number of entries. Each
//! function does one slice, and schedules the next.

use std::time::Duration;

use actix::prelude::*;

use super::Exchange;
use crate::registry::replica::SLICE;

/// The delay between two slices, in which the node's other tasks run.
const SLICE_INTERVAL: Duration = Duration::from_millis(1);

/// The number of local actors that one slice checks. A check is much cheaper than a removal.
const MAX_CHECKED: usize = 8 * SLICE;

/// The actor yields after a message that has more changes than this.
const MAX_CHANGES_WITHOUT_YIELD: usize = SLICE / 64;

impl Exchange {
    /// Applies the remaining effects of membership changes: ends the claims that have lost their quorum, and shows or
    /// hides the entries of the members.
    pub(super) fn settle(&mut self, ctx: &mut Context<Self>) {
        let Some(registry) = self.registry.upgrade() else { return };
        let has_more_claims = registry.end_claims_without_quorum();
        // A slice that is already scheduled calls this method again.
        if self.is_settling {
            return;
        }
        let is_done = !has_more_claims && registry.read().table.is_settled();
        if is_done {
            return;
        }

        self.is_settling = true;
        ctx.run_later(SLICE_INTERVAL, move |this, ctx| {
            let mut state = registry.write();
            let removed = state.settle();
            registry.finish_change(state, removed);

            this.is_settling = false;
            this.settle(ctx);
        });
    }

    /// Ends the registrations of the stopped actors, starting at the registration number `first`.
    pub(super) fn withdraw_stopped(&mut self, first: u64, ctx: &mut Context<Self>) {
        let Some(registry) = self.registry.upgrade() else { return };

        let state = registry.read();
        let mut stopped = Vec::new();
        let mut next_slice = None;
        for (checked, (&number, actor)) in state.local_actors.range(first..).enumerate() {
            if checked == MAX_CHECKED || stopped.len() == SLICE {
                next_slice = Some(number);
                break;
            }
            if !(actor.is_connected)() {
                stopped.push(number);
            }
        }
        drop(state);

        for number in stopped {
            registry.withdraw_stopped(number);
        }

        self.is_withdrawing = next_slice.is_some();
        if let Some(first) = next_slice {
            ctx.run_later(SLICE_INTERVAL, move |this, ctx| this.withdraw_stopped(first, ctx));
        }
    }
}

/// Lets the node's other tasks run before the actor handles its next message, if this message had many `changes`.
/// actix would otherwise handle its whole mailbox in one step.
pub(super) fn yield_if_many(changes: usize, ctx: &mut Context<Exchange>) {
    if changes > MAX_CHANGES_WITHOUT_YIELD {
        ctx.wait(fut::wrap_future(tokio::task::yield_now()));
    }
}
