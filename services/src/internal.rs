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

/// Like `ClusterSessionStore::end_where`, for an operator's command, which does not belong to any login.
#[cfg(feature = "session-store")]
pub async fn end_sessions_where(
    store: &crate::session::ClusterSessionStore,
    field: &str,
    value: &serde_json::Value,
) -> Result<usize, crate::session::SessionError> {
    store.end_where_for_operator(field, value).await
}
