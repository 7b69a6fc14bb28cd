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

/// Returns whether `error` proves that no node runs at the seed. `count_refusals` is the setting of that name.
pub(super) fn is_gone(error: &JoinError, count_refusals: bool) -> bool {
    matches!(error, JoinError::Resolve(why) if why.ends_with(NO_ADDRESS))
        || count_refusals && is_closed_port(error)
}
