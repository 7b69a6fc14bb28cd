//! Hooks that only the `admin` crate uses. They are exempt from the stability promise.

use actix_memberlist::Cluster;

use crate::services::Services;

/// Returns the node's services if the application has started them.
pub fn running_services(node: &Cluster) -> Option<Services> {
    Services::running(node)
}
