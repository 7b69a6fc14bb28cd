//! The difference between the application's handlers and the library's.

use crate::metrics::DropReason;
use crate::runtime::Core;

/// The code to which a handler belongs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HandlerOwner {
    /// A leaving node refuses new messages for the handler, and waits for the accepted messages.
    Application,
    /// The handler works throughout a leave, and its messages are not ordered relative to other types.
    Library,
}

impl HandlerOwner {
    /// Counts messages that were accepted for a handler, but that the handler will never finish.
    pub(super) fn count_lost(self, core: &Core, count: usize) {
        core.counters.count_drops(DropReason::HandlerGone, count);
        if self == Self::Application {
            core.intake.note_lost(count);
        }
    }
}
