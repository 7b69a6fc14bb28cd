//! Findings about the Raft voters that run on a node.

use actix_memberlist::Cluster;
use actix_memberlist_raft::internal::MissingVoters;

use super::finding::{Finding, Kind, finding};

/// Returns a finding for each group that lacks voters which the application lists.
pub(super) fn findings(node: &Cluster) -> Vec<Finding> {
    MissingVoters::found_on(node).iter().map(|missing| describe(missing)).collect()
}

fn describe(missing: &MissingVoters) -> Finding {
    let names: Vec<_> = missing.names.iter().map(String::as_str).collect();
    finding(Kind::RaftVoters, missing.to_string()).blaming(&names).with_advice(missing.advice())
}
