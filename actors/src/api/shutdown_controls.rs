//! The state that the clones of a `GracefulShutdown` share with the source of its signals.

#[cfg(feature = "testing")]
use std::sync::{Mutex, Weak};

#[cfg(feature = "testing")]
use crate::public_types::leave_report::LeaveReport;
#[cfg(feature = "testing")]
use crate::runtime::Latest;

#[derive(Default)]
pub(crate) struct Controls {
    /// Whether the user has pressed Ctrl-C during the shutdown.
    pub(super) is_hurried: bool,
    #[cfg(feature = "testing")]
    pub(super) run: Run,
}

/// The state of the call to `GracefulShutdown::run`.
#[cfg(feature = "testing")]
#[derive(Clone, Default)]
pub(super) enum Run {
    #[default]
    NotCalled,
    InProgress,
    Ended(Option<LeaveReport>),
}

/// The shutdown that listens for the signals of one simulated process.
#[cfg(feature = "testing")]
pub(crate) type SimulatedSignals = Mutex<Weak<Latest<Controls>>>;
