//! Joining: seeds and where they come from, who is let in, and restarts.

use actix_memberlist::Cluster;

mod address_reuse;
mod admission;
mod cluster_isolation;
mod join;
mod join_state;
mod resolver;
#[cfg(feature = "full")]
mod restart;
mod seed_restart;

/// The names of all members that a node knows, in order.
fn names(node: &Cluster) -> Vec<String> {
    let mut names: Vec<_> = node.view().all().map(|member| member.name().to_owned()).collect();
    names.sort();
    names
}
