//! Recognizes the join errors which prove that no node runs at a seed.
//!
//! A timeout or an ICMP error proves nothing, because a partition or a firewall causes the same errors.

use std::net::SocketAddr;

use crate::joining::resolve::NO_ADDRESS;
use crate::public_types::JoinError;

const CLOSED_PORT: &str = "connection refused";

/// Returns the error for a connection attempt that was answered with a TCP reset.
pub(crate) fn closed_port(addr: SocketAddr) -> JoinError {
    JoinError::Unreachable(addr, CLOSED_PORT.to_owned())
}

pub(super) fn is_closed_port(error: &JoinError) -> bool {
    matches!(error, JoinError::Unreachable(_, why) if why.starts_with(CLOSED_PORT))
}

fn is_unknown_name(error: &JoinError) -> bool {
    matches!(error, JoinError::Resolve(why) if why.ends_with(NO_ADDRESS))
}

/// Returns whether `errors` prove that none of their seeds is running. `is_own_seed` is true if the list of seeds
/// includes this node. `count_refusals` is the setting of that name.
pub(super) fn are_all_gone(errors: &[&JoinError], is_own_seed: bool, count_refusals: bool) -> bool {
    let is_gone = |error: &&JoinError| is_unknown_name(error) || count_refusals && is_closed_port(error);
    // A list in which no name exists is probably misspelt. If its replicas became ready, a rollout would replace the
    // running cluster with empty ones.
    let is_plausible = is_own_seed || errors.iter().any(|error| is_closed_port(error));
    !errors.is_empty() && errors.iter().all(is_gone) && is_plausible
}
