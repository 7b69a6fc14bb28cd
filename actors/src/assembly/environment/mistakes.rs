//! Recognizes likely mistakes in environment variables. Applications and the CLI's agent use the same rules.

use std::ffi::OsStr;

use memberlist_protocol::internal::closest_name;

pub(super) const PREFIX: &str = "MEMBERLIST_";
pub(crate) const JOIN: &str = "MEMBERLIST_JOIN";

/// The variables that only the CLI's agent reads. They may be set for a whole machine.
pub const AGENT_VARIABLES: [&str; 2] = ["MEMBERLIST_CONFIG", "MEMBERLIST_LOG"];

/// The variables of a node and its shutdown, without their prefix.
const NODE_SUFFIXES: &str = "NAME BIND ADVERTISE JOIN LABEL KEY KEY_FILE KEYRING_FILE REJOIN_FILE PRESET TCP_ONLY \
    BOOTSTRAP DRAIN_DELAY SHUTDOWN_DEADLINE MACHINE ACCEPT_UNREADABLE_STATES DEAD_RETENTION";

/// The variables of the admin server, the CLI and tests, without their prefix.
const TOOL_SUFFIXES: &str = "HTTP NODE SOCKET URL TOKEN TOKEN_FILE TEST_SEED";

/// Returns whether a variable has the prefix `MEMBERLIST_`, although an application does not read it.
pub fn is_unknown_variable(name: &str, value: &OsStr) -> bool {
    let Some(suffix) = name.strip_prefix(PREFIX) else { return false };
    let is_known = NODE_SUFFIXES.split(' ').chain(TOOL_SUFFIXES.split(' ')).any(|known| known == suffix);
    !is_known && !is_service_link(name, value)
}

/// Returns the advice for an `unknown` variable. It names no variable of a tool, with which the node would start alone.
pub(crate) fn advice_for_unknown(unknown: &str) -> String {
    match closest_name(unknown.trim_start_matches(PREFIX), NODE_SUFFIXES.split(' ')) {
        Some(suffix) => format!("did you mean {PREFIX}{suffix}?"),
        None => format!("if it lists the seeds, rename it to {JOIN}"),
    }
}

/// Returns whether Kubernetes has added the variable for a Service whose name starts with "memberlist".
fn is_service_link(name: &str, value: &OsStr) -> bool {
    if name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT") {
        return true;
    }

    // An example is `MEMBERLIST_PORT_7946_UDP_PROTO`.
    let has_port_number =
        name.split("_PORT_").skip(1).any(|rest| rest.starts_with(|first: char| first.is_ascii_digit()));
    if has_port_number {
        return true;
    }

    // An example is `MEMBERLIST_PORT=tcp://10.0.0.1:7946`.
    let value = value.as_encoded_bytes();
    let is_url = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.starts_with(scheme.as_bytes()));
    name.ends_with("_PORT") && is_url
}

/// Returns the quote that encloses a value, or the whitespace at one of its ends.
///
/// Names, labels and paths are used literally. A stray character from an env file could therefore split the
/// cluster, or create a file with the wrong name.
pub fn stray_character(value: &str) -> Option<char> {
    let last = value.chars().next_back()?;
    if last.is_whitespace() {
        return Some(last);
    }

    let first = value.chars().next()?;
    let is_quoted = first == last && matches!(first, '"' | '\'');
    if first.is_whitespace() || is_quoted { Some(first) } else { None }
}
