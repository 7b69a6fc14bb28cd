//! The time limits of a shutdown that depend on the platform, and are therefore read from the environment.

use std::env::VarError;
use std::path::Path;
use std::time::Duration;

use memberlist_protocol::config::Span;
use memberlist_protocol::internal::without_secrets;

use super::ShutdownError;

pub(super) const DRAIN_DELAY: &str = "MEMBERLIST_DRAIN_DELAY";
pub(super) const DEADLINE: &str = "MEMBERLIST_SHUTDOWN_DEADLINE";

/// The files that Docker and Podman create in each container.
const CONTAINER_FILES: [&str; 2] = ["/.dockerenv", "/run/.containerenv"];

/// One variable of each platform that runs containers with a kill timeout of its own.
const PLATFORM_VARIABLES: [&str; 4] =
    ["KUBERNETES_SERVICE_HOST", "ECS_CONTAINER_METADATA_URI_V4", "NOMAD_ALLOC_ID", "FLY_APP_NAME"];

/// Returns whether the process runs in a container that no platform manages.
pub(super) fn is_in_plain_container() -> bool {
    let has_platform = PLATFORM_VARIABLES.iter().any(|variable| std::env::var_os(variable).is_some());
    !has_platform && CONTAINER_FILES.iter().any(|file| Path::new(file).exists())
}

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
