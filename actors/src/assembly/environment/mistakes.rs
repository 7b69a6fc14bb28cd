//! Recognizes likely mistakes in variables. Applications and the agent use the same rules.

use std::ffi::OsStr;

pub(super) const PREFIX: &str = "MEMBERLIST_";

/// The variables of a node, its shutdown, the admin server, the CLI and tests, without their prefix.
const KNOWN_SUFFIXES: &str = "NAME BIND ADVERTISE JOIN LABEL KEY KEY_FILE KEYRING_FILE REJOIN_FILE PRESET \
    TCP_ONLY BOOTSTRAP DRAIN_DELAY SHUTDOWN_DEADLINE HTTP NODE SOCKET URL TOKEN TOKEN_FILE TEST_SEED \
    MACHINE ACCEPT_UNREADABLE_STATES DEAD_RETENTION";

/// Returns whether a variable has the prefix `MEMBERLIST_`, although an application does not read it.
pub fn is_unknown_variable(name: &str, value: &OsStr) -> bool {
    let Some(suffix) = name.strip_prefix(PREFIX) else { return false };
    !KNOWN_SUFFIXES.split(' ').any(|known| known == suffix) && !is_service_link(name, value)
}

/// Kubernetes adds variables for each Service, whose name may also start with "memberlist".
fn is_service_link(name: &str, value: &OsStr) -> bool {
    let is_url = |scheme: &str| value.as_encoded_bytes().starts_with(scheme.as_bytes());
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.split("_PORT_").skip(1).any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
        || (name.ends_with("_PORT") && ["tcp://", "udp://", "sctp://"].into_iter().any(is_url))
}

/// Returns the quote that encloses a value, or the whitespace at one of its ends.
///
/// Names, labels and paths are used literally. A stray character from an env file could therefore split the
/// cluster, or create a file with the wrong name.
pub fn stray_character(value: &str) -> Option<char> {
    let (first, last) = (value.chars().next()?, value.chars().next_back()?);
    let quote = (first == last && matches!(first, '"' | '\'')).then_some(first);
    [last, first].into_iter().find(|c| c.is_whitespace()).or(quote)
}
