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
    is_plain_container(|variable| std::env::var_os(variable).is_some(), |file| Path::new(file).exists())
}

fn is_plain_container(is_set: impl Fn(&str) -> bool, exists: impl Fn(&str) -> bool) -> bool {
    !PLATFORM_VARIABLES.into_iter().any(is_set) && CONTAINER_FILES.into_iter().any(exists)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_is_plain_unless_a_platform_manages_it() {
        for file in ["/.dockerenv", "/run/.containerenv"] {
            assert!(is_plain_container(|name| name == "HOSTNAME", |path| path == file));
            for variable in
                ["KUBERNETES_SERVICE_HOST", "ECS_CONTAINER_METADATA_URI_V4", "NOMAD_ALLOC_ID", "FLY_APP_NAME"]
            {
                assert!(!is_plain_container(|name| name == variable, |path| path == file));
            }
        }
        assert!(!is_plain_container(|_| false, |_| false));
    }

    #[cfg(feature = "testing")]
    #[test]
    fn plain_container_leaves_before_docker_kills_it_unless_it_has_its_own_limits() {
        use crate::GracefulShutdown;

        type Configure = fn(GracefulShutdown) -> GracefulShutdown;
        let cases: [(Configure, bool); 4] = [
            (|shutdown| shutdown, true),
            (|shutdown| GracefulShutdown { is_in_plain_container: false, ..shutdown }, false),
            (|shutdown| shutdown.drain_delay(Duration::from_secs(3)), false),
            (|shutdown| shutdown.deadline(Duration::from_secs(25)), false),
        ];
        for (configure, leaves) in cases {
            crate::testing::TestCluster::run(0, async |cluster| {
                cluster.start(2, async |node| GracefulShutdown::on_signal(&node).unwrap()).await;
                let shutdown = configure(GracefulShutdown { is_in_plain_container: true, ..cluster.app(0) });

                // A server with an open stream never ends.
                cluster.replica(0).spawn(async move { _ = shutdown.run(std::future::pending()).await });
                cluster.run_for(Duration::from_secs(1)).await;
                assert_eq!(cluster.terminate(0, Duration::from_secs(10)).await.announced, leaves);
            });
        }
    }
}
