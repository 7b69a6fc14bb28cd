//! The name of a handler in the log.

use std::fmt::Display;
use std::sync::Arc;

use super::owner::HandlerOwner;
use crate::runtime::{Core, LogLine, Subject, log};

/// Identifies a handler in log lines.
#[derive(Clone)]
pub(super) struct HandlerLabel {
    /// The `KIND` constant of the message type that the handler receives.
    pub(super) kind: &'static str,
    /// The name under which the handler is registered, if it has one.
    pub(super) name: Option<Arc<str>>,
}

impl HandlerLabel {
    /// Counts and logs lost messages. The library repeats its own messages, so their loss is only counted.
    pub(super) fn report_lost(&self, core: &Core, owner: HandlerOwner, count: usize) {
        owner.count_lost(core, count);
        if count > 0 && owner == HandlerOwner::Application {
            let warning =
                "accepted messages were lost because the handler stopped, dropped them or lost its claim";
            self.warn(core, LogLine::HandlerGone, warning);
        }
    }

    /// Logs a warning about the handler.
    pub(super) fn warn(&self, core: &Core, line: LogLine, warning: impl Display) {
        let kind = self.kind;
        let name = self.name.as_deref();
        let subject = match name {
            Some(name) => Subject::Messages(kind, name.into()),
            None => Subject::Kind(kind),
        };
        log!(core, line.of(subject), warn, kind, name, "{warning}");
    }
}
