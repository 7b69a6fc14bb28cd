//! Reads the settings and the state of a node, and changes its tags.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::sync::oneshot;

use super::spawn;
use crate::member_info::UpdateError;
use crate::runtime::now;
use crate::{Cluster, Stopped, View};

pub use crate::cluster::checked_open::{add_check, open_with_check};
pub use crate::cluster::probes::{ProbeResponse, liveness};
pub use crate::cluster::readiness::{eligibility, is_drained, is_stopping, peek_eligibility, stage_changed};
pub use crate::public_types::readiness::{
    CheckMode, DRAIN_TAG, Eligibility, needing_work, with_obstacle, with_peer_filter,
};
pub use crate::runtime::rewritten_sources::SourceProblems;

/// Returns the node's [`Config::max_message_size`](crate::Config::max_message_size).
pub fn max_message_size(cluster: &Cluster) -> usize {
    cluster.node().core.config.max_message_size
}

/// Returns the name that was passed to [`ClusterBuilder::machine`](crate::ClusterBuilder::machine).
pub fn machine(cluster: &Cluster) -> Option<&str> {
    cluster.node().state_settings.machine.as_deref()
}

/// Returns whether the node was built with
/// [`accept_unreadable_states`](crate::ClusterBuilder::accept_unreadable_states).
pub fn accepts_unreadable_states(cluster: &Cluster) -> bool {
    cluster.node().state_settings.accepts_unreadable
}

/// Returns whether the application's code has chosen the node's key and label, without variables or a settings file.
pub fn is_configured_in_code(cluster: &Cluster) -> bool {
    !cluster.node().shared.credentials.are_from_settings
}

/// Calls `read` with the current view, which is cheaper than cloning it. `read` must be quick and must not call the
/// node, because the node cannot publish a new view in the meantime.
pub fn with_view<R>(cluster: &Cluster, read: impl FnOnce(&View) -> R) -> R {
    read(&cluster.node().core.view.borrow())
}

/// Returns a number that increases whenever the node's view changes. This takes no lock.
pub fn view_changes(cluster: &Cluster) -> u64 {
    cluster.node().core.view.changes()
}

/// Sets the tags that have a value and removes those without, in one step. `drain` also begins or ends a drain.
///
/// # Errors
/// Returns the errors of [`Cluster::set_tags`].
pub async fn change_tags(
    cluster: &Cluster,
    changes: Vec<(String, Option<String>)>,
    drain: Option<bool>,
) -> Result<(), UpdateError> {
    cluster.node().change_tags(changes, drain).await
}

/// Saves whether an operator has drained the node. Returns `false` if the node has no rejoin file.
///
/// # Errors
/// The error names the file that could not be written.
pub async fn save_drain(cluster: &Cluster) -> std::io::Result<bool> {
    cluster.node().joining.drain.save().await
}

/// Returns whether a connection to `addr` can be opened on this node's network within `timeout`. The connection is
/// closed without sending data.
///
/// # Errors
/// Returns [`Stopped`] if the node has stopped.
pub async fn can_connect(cluster: &Cluster, addr: SocketAddr, timeout: Duration) -> Result<bool, Stopped> {
    let endpoint = cluster.node().endpoint.clone();
    let (responder, response) = oneshot::channel();

    // An endpoint may be called only from the node's thread.
    spawn(cluster, async move {
        // The endpoint is released before the wait, so that the wait does not keep a stopped node's port.
        let dial = endpoint.upgrade().map(|endpoint| endpoint.dial_without_handshake(addr));
        let Some(dial) = dial else { return };
        let is_connected = matches!(tokio::time::timeout(timeout, dial).await, Ok(Ok(_)));
        let _ = responder.send(is_connected);
    })?;
    response.await.map_err(|_| Stopped)
}

/// Returns the problems that suggest a proxy which rewrites source addresses.
pub fn source_problems(cluster: &Cluster) -> SourceProblems {
    cluster.node().core.rewritten.problems(now())
}

/// Returns whether peers reject the node's TLS certificate, because it has expired or is not valid yet.
#[cfg_attr(not(feature = "tls"), expect(unused_variables))]
pub fn is_certificate_invalid(cluster: &Cluster) -> bool {
    #[cfg(feature = "tls")]
    if let Some(tls) = &cluster.node().tls {
        return tls.is_certificate_invalid();
    }
    false
}

/// Returns the description that 0.1.7 gives a type.
pub fn baseline_description(message_type: &crate::MessageType) -> &[u8] {
    &message_type.form(true).encoded
}
