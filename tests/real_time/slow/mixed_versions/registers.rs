//! The records and fencing tokens of a scheduled job, in the Leases and rows that the release has written.

use memberlist_tests::programs::Executable;

use super::released;
use crate::kubernetes::hosts::namespace_for_the_job;
use crate::scheduled_jobs::{REPLICAS, assert_exactly_once_during_deploys, current_program};

/// Returns the programs of a rolling upgrade and its rollback, in the order in which they start.
fn upgrade_and_rollback() -> Vec<Executable> {
    let old = released("scheduled_job");
    [old.clone(), current_program(), old].into_iter().flat_map(|program| vec![program; REPLICAS]).collect()
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn job_in_kubernetes_leases_survives_a_rolling_upgrade_and_a_rollback() {
    let namespace = actix::System::new().block_on(namespace_for_the_job("release"));
    assert_exactly_once_during_deploys(0, upgrade_and_rollback(), namespace.options());
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn job_in_postgres_survives_a_rolling_upgrade_and_a_rollback() {
    assert_exactly_once_during_deploys(0, upgrade_and_rollback(), Vec::new());
}
