//! The time limits of a shutdown that depend on the platform, and are therefore read from the environment.

use std::env::VarError;
use std::time::Duration;

use memberlist_protocol::config::Span;
use memberlist_protocol::internal::without_secrets;

use super::ShutdownError;

pub(super) const DRAIN_DELAY: &str = "MEMBERLIST_DRAIN_DELAY";
pub(super) const DEADLINE: &str = "MEMBERLIST_SHUTDOWN_DEADLINE";

/// Returns the duration in a variable, or `None` if the variable is unset or empty.
pub(super) fn duration(variable: &'static str) -> Result<Option<Duration>, ShutdownError> {
    let invalid = |why| ShutdownError::Variable { variable, why };
    let text = match std::env::var(variable) {
        Ok(text) => text,
        Err(VarError::NotPresent) => return Ok(None),
        Err(VarError::NotUnicode(_)) => return Err(invalid("not valid UTF-8".to_owned())),
    };
    if text.trim().is_empty() {
        return Ok(None);
    }

    match text.parse() {
        Ok(Span(duration)) => Ok(Some(duration)),
        Err(error) => {
            let reason = without_secrets(&error.to_string());
            Err(invalid(reason))
        }
    }
}
