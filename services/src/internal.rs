//! Hooks that only the `admin` crate uses. They are exempt from the stability promise.

use actix_memberlist::Cluster;

pub use crate::rate_limit::allowance::{Allowance, allowance};
use crate::services::Services;

/// Returns the node's services if the application has started them.
pub fn running_services(node: &Cluster) -> Option<Services> {
    Services::running(node)
}

/// Returns the value of `field` in a session's state, as `ClusterSessionStore::end_where` compares it.
#[cfg(feature = "session-store")]
pub fn session_field<'s>(
    state: &'s serde_json::Map<String, serde_json::Value>,
    field: &str,
) -> Option<&'s serde_json::Value> {
    crate::session::field_of(state, field)
}
