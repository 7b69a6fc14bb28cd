//! Joining: seeds, seed sources, admission and restarts.

use actix_memberlist::Cluster;

mod address_reuse;
mod admission;
mod advertised_address;
mod cluster_isolation;
mod dead_members;
mod founding;
mod join;
mod join_check;
mod join_state;
mod last_replica;
mod old_peers;
mod platforms;
pub mod resolver;
mod restart;
mod seed_restart;
mod wrong_key;

/// Returns the sorted names of all members that a node knows.
fn names(node: &Cluster) -> Vec<String> {
    let mut names: Vec<_> = node.view().all().map(|member| member.name().to_owned()).collect();
    names.sort();
    names
}
