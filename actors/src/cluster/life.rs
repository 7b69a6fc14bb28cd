//! The stages of a replica's life. A replica is one running copy of the application, together with its node.
//!
//! ```text
//!  New ──► Starting ──► Started ──► Serving ──► Draining ──► Closing ──► Stopped
//!  └──────────────────┬───────────────────┘
//!                  Leaving, and back
//! ```
//!
//! A replica may skip any stage. Peers see only its coarser [phase](super::phase), and an operator's drain.

use std::time::{Duration, Instant};

use crate::metrics::StateCounts;
use crate::runtime::Latest;

/// The order of the variants matters, because later stages compare as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The application has not revealed whether its startup is over.
    #[default]
    New,
    /// The application has created a `GracefulShutdown`, and so will report the end of its startup.
    Starting,
    /// The application's startup is over.
    Started,
    /// `GracefulShutdown::run` has begun.
    Serving,
    /// At least one call of `leave` is in progress. Afterwards the node may join again.
    Leaving {
        calls: usize,
    },
    /// A shutdown has begun, and the server is still serving.
    Draining,
    /// The server stops, and then the node leaves for good.
    Closing,
    Stopped,
}

impl Stage {
    /// Returns whether a leave or a shutdown has begun.
    pub(crate) fn is_ending(self) -> bool {
        self > Self::Serving
    }
}

/// The replica's current stage, and the details of its startup and shutdown.
#[derive(Clone, Copy, Default)]
pub(crate) struct Life {
    pub(crate) stage: Stage,
    /// The furthest stage up to `Serving`, to which a leave returns. The startup may continue during a shutdown.
    pub(crate) startup: Stage,
    pub(crate) shutdown: Option<ShutdownStart>,
    /// The time that a shutdown may take, once a `GracefulShutdown` is running.
    pub(crate) shutdown_deadline: Option<Duration>,
    /// The number of calls of `leave` so far.
    leave_count: u64,
}

/// The time at which a shutdown began, and the losses that its report must not include.
#[derive(Clone, Copy)]
pub(crate) struct ShutdownStart {
    pub(crate) began_at: Instant,
    /// The actor states that the node had lost until then.
    pub(crate) states: StateCounts,
    /// The accepted messages that the node had lost until then.
    pub(crate) lost_messages: u64,
}

impl Life {
    /// Moves forward to `stage`. A stage of the startup is also recorded if a leave or a shutdown has already begun.
    pub(super) fn advance(&mut self, stage: Stage) {
        self.stage = self.stage.max(stage);
        if !stage.is_ending() {
            self.startup = self.startup.max(stage);
        }
    }
}

impl Latest<Life> {
    /// Enters `stage`, unless the replica is already past it.
    pub(crate) fn advance(&self, stage: Stage) {
        // Skip `modify` for a completed stage of the startup. Each check of the eligibility requests such a stage, and
        // would otherwise wake all tasks that wait for a change.
        let is_completed_startup_stage = stage <= self.borrow().startup;
        if !is_completed_startup_stage {
            self.modify(|life| life.advance(stage));
        }
    }

    /// Enters [`Stage::Leaving`] until the returned guard is dropped, unless a shutdown has begun.
    pub(super) fn begin_leave(&self) -> LeaveInProgress<'_> {
        self.modify(|life| {
            life.leave_count += 1;
            match &mut life.stage {
                Stage::Leaving { calls } => *calls += 1,
                // This has no effect during a shutdown, whose stages come later.
                _ => life.advance(Stage::Leaving { calls: 1 }),
            }
        });
        LeaveInProgress { life: self }
    }

    /// Waits until no leave is in progress. Returns false if a further leave or a shutdown has begun in the meantime.
    pub(super) async fn wait_for_leaves(&self) -> bool {
        let before = *self.borrow();
        let _ = self.follow().until(|life| !matches!(life.stage, Stage::Leaving { .. })).await;

        let after = *self.borrow();
        let has_new_leave = after.leave_count != before.leave_count;
        let has_new_shutdown = after.shutdown.is_some() != before.shutdown.is_some();
        !has_new_leave && !has_new_shutdown
    }
}

/// A guard that keeps the replica in [`Stage::Leaving`].
pub(super) struct LeaveInProgress<'a> {
    life: &'a Latest<Life>,
}

impl Drop for LeaveInProgress<'_> {
    fn drop(&mut self) {
        self.life.modify(|life| match &mut life.stage {
            Stage::Leaving { calls: 1 } => life.stage = life.startup,
            Stage::Leaving { calls } => *calls -= 1,
            // A shutdown has begun, and is never undone.
            _ => {}
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_of_two_leaves_returns_to_the_phase_that_the_startup_has_reached() {
        let life = Latest::new(Life::default());
        life.advance(Stage::Starting);
        let first = life.begin_leave();
        let second = life.begin_leave();
        life.advance(Stage::Serving);

        drop(first);
        assert_eq!(life.borrow().stage, Stage::Leaving { calls: 1 });
        drop(second);
        assert_eq!(life.borrow().stage, Stage::Serving);
    }

    #[test]
    fn neither_a_leave_nor_the_startup_undoes_a_shutdown() {
        let life = Latest::new(Life::default());
        let leave = life.begin_leave();
        life.advance(Stage::Draining);
        drop(leave);
        drop(life.begin_leave());
        life.advance(Stage::Started);
        life.advance(Stage::Starting);

        let Life { stage, startup, .. } = *life.borrow();
        assert_eq!((stage, startup), (Stage::Draining, Stage::Started));
    }
}
