//! The progress of a node's join.

use crate::cluster::Cluster;
use crate::cluster::readiness::checks_block_work;

pub use crate::joining::decision::{Basis, Decision};
pub use crate::joining::health::{DNS_ADVICE, JoinHealth, OddSide, START_PERIOD};

/// Returns whether the node has found its cluster.
pub fn join_decision(cluster: &Cluster) -> Decision {
    cluster.node().joining.attempts.decision()
}

/// Returns whether the node may take new keys, and run singletons and jobs.
pub fn may_take_work(cluster: &Cluster) -> bool {
    join_decision(cluster) != Decision::Refused && !is_barred_from_work(cluster)
}

/// Returns whether the node is in its cluster, and if not, why not.
pub fn join_health(cluster: &Cluster) -> JoinHealth {
    let node = cluster.node();
    node.joining.attempts.health(&node.core, &cluster.view())
}

/// Returns whether the node is starting, or has found its cluster within the last start period.
pub fn is_new(cluster: &Cluster) -> bool {
    let node = cluster.node();
    node.joining.attempts.is_new(&node.core)
}

/// Returns whether the node must give up its work, because it has not found its cluster.
pub fn is_barred_from_work(cluster: &Cluster) -> bool {
    let node = cluster.node();
    let has_pending_checks = checks_block_work(cluster);
    node.joining.attempts.is_barred_from_work(has_pending_checks)
}

/// Returns whether the node has become ready because its seeds were gone or by a bootstrap, and has not joined a peer
/// since.
pub fn is_presumed_alone(cluster: &Cluster) -> bool {
    cluster.node().joining.attempts.is_presumed_alone()
}

/// Returns whether the node has never had a peer, and its seeds cannot name another node.
pub fn is_only_seed(cluster: &Cluster) -> bool {
    cluster.node().joining.attempts.is_only_seed()
}

/// Returns the seeds that have been failing for the start period, although the node has found its cluster.
pub fn absent_seeds(cluster: &Cluster) -> Vec<String> {
    cluster.node().joining.attempts.absent_seeds()
}

/// Returns whether the lookup of a seed has failed in the latest search, although its name may exist.
pub fn has_dns_failure(cluster: &Cluster) -> bool {
    cluster.node().joining.attempts.has_dns_failure()
}
