//! The state that the clones of a `GracefulShutdown` share with signals and with an operator's commands.

use std::sync::{Mutex, Weak};
use std::time::Duration;

use crate::public_types::leave_report::LeaveReport;
use crate::runtime::Latest;

#[derive(Default)]
pub(crate) struct Controls {
    /// Whether a signal or an operator's command has arrived.
    pub(super) was_asked_to_stop: bool,
    /// Whether the user has pressed Ctrl-C on a standalone node.
    pub(super) was_interrupted_alone: bool,
    /// The shutdown's deadline, during a startup and after a startup that has not succeeded.
    pub(super) unfinished_startup: Option<Duration>,
    /// Whether the user has pressed Ctrl-C during the shutdown.
    pub(super) is_hurried: bool,
    pub(super) run: Run,
    /// The number of commands that have yet to pass the report on to an operator.
    pub(super) waiting_commands: usize,
}

/// The progress of the application's calls to `GracefulShutdown::startup` and `GracefulShutdown::run`.
#[derive(Clone, Default)]
pub(super) enum Run {
    /// No call would react to the beginning of the shutdown.
    #[default]
    Idle,
    Starting,
    InProgress,
    Left(Option<LeaveReport>),
    Ended(Option<LeaveReport>),
}

/// The place where a node keeps the controls of one of its shutdowns.
pub(crate) type ControlsSlot = Mutex<Weak<Latest<Controls>>>;

/// Returns to [`Run::Idle`] if a call ends, or is cancelled, before the node has left.
pub(super) struct RunGuard<'a>(pub(super) &'a Latest<Controls>);

impl Drop for RunGuard<'_> {
    fn drop(&mut self) {
        self.0.modify(|controls| {
            controls.run = match std::mem::take(&mut controls.run) {
                Run::Left(report) | Run::Ended(report) => Run::Ended(report),
                _ => Run::Idle,
            };
        });
    }
}
