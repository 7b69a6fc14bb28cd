//! The state that the clones of a `GracefulShutdown` share with the thread that receives signals, and with an
//! operator's commands to stop the application.

use std::sync::{Mutex, Weak};
use std::time::Duration;

use crate::public_types::leave_report::LeaveReport;
use crate::runtime::Latest;

#[derive(Default)]
pub(crate) struct Controls {
    /// Whether a signal or an operator's command has arrived.
    pub(super) was_asked_to_stop: bool,
    /// Whether the user has pressed Ctrl-C on a node that has no seeds and has never had a peer.
    pub(super) was_interrupted_alone: bool,
    /// Set during a startup, and after a startup that has not succeeded. The value is the shutdown's time limit.
    pub(super) unfinished_startup: Option<Duration>,
    /// Whether the user has pressed Ctrl-C during the shutdown, which skips the remaining waits.
    pub(super) is_hurried: bool,
    pub(super) run: Run,
    /// The number of commands that have yet to pass the `LeaveReport` on to an operator.
    pub(super) waiting_commands: usize,
}

/// The progress of the application's calls to `GracefulShutdown::startup` and `GracefulShutdown::run`.
#[derive(Clone, Default)]
pub(super) enum Run {
    /// No call would react to the beginning of the shutdown.
    #[default]
    Idle,
    /// The application's startup is running.
    Starting,
    /// A call is running the server or the shutdown steps.
    InProgress,
    /// The leave is over, but the call has not returned. There is no report if the node had already stopped.
    Left(Option<LeaveReport>),
    /// The call has returned after the leave.
    Ended(Option<LeaveReport>),
}

/// The place where a node keeps the controls of one of its shutdowns.
pub(crate) type ControlsSlot = Mutex<Weak<Latest<Controls>>>;

/// Records that a call has returned or was cancelled. The state becomes [`Run::Ended`] if the node has left, and
/// [`Run::Idle`] otherwise.
pub(super) struct RunGuard<'a> {
    pub(super) controls: &'a Latest<Controls>,
}

impl Drop for RunGuard<'_> {
    fn drop(&mut self) {
        self.controls.modify(|controls| {
            controls.run = match std::mem::take(&mut controls.run) {
                Run::Left(report) | Run::Ended(report) => Run::Ended(report),
                Run::Idle | Run::Starting | Run::InProgress => Run::Idle,
            };
        });
    }
}
