//! The time limits of a shutdown that depend on the platform, and are therefore read from the environment.

use std::env::VarError;
use std::time::Duration;

use memberlist_protocol::config::Span;
use memberlist_protocol::util::secrets::without_secrets;

pub(super) const DRAIN_DELAY: &str = "MEMBERLIST_DRAIN_DELAY";
pub(super) const DEADLINE: &str = "MEMBERLIST_SHUTDOWN_DEADLINE";

/// Returns the duration in a variable, or `None` if the variable is unset or empty.
pub(super) fn duration(variable: &str) -> Result<Option<Duration>, String> {
    match std::env::var(variable) {
        Ok(text) if text.trim().is_empty() => Ok(None),
        Ok(text) => match text.parse() {
            Ok(Span(duration)) => Ok(Some(duration)),
            Err(error) => Err(without_secrets(&error.to_string())),
        },
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => Err("not valid UTF-8".to_owned()),
    }
}
