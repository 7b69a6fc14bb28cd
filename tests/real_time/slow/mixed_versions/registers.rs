//! The records and fencing tokens of a scheduled job, in the Leases and rows that a release has written.

use memberlist_tests::programs::Executable;

use super::released;
use crate::kubernetes::hosts::namespace_for_the_job;
use crate::scheduled_jobs::{REPLICAS, assert_exactly_once_during_deploys, current_program};

/// Returns the programs of a rolling upgrade and its rollback, in the order in which they start.
fn upgrade_and_rollback(release: &str) -> Vec<Executable> {
    let old = released("scheduled_job", release);
    [old.clone(), current_program(), old].into_iter().flat_map(|program| vec![program; REPLICAS]).collect()
}

fn job_in_kubernetes_leases_survives_a_rolling_upgrade_and_a_rollback(release: &'static str) {
    let name = format!("release-{}", release.replace('.', "-")).leak();
    let namespace = actix::System::new().block_on(namespace_for_the_job(name));
    assert_exactly_once_during_deploys(0, upgrade_and_rollback(release), namespace.options());
}

fn job_in_postgres_survives_a_rolling_upgrade_and_a_rollback(release: &'static str) {
    // The tests of all releases share one database.
    let options = vec!["--job".to_owned(), format!("tick-{release}")];
    assert_exactly_once_during_deploys(0, upgrade_and_rollback(release), options);
}

since_0_1_3!(
    job_in_kubernetes_leases_survives_a_rolling_upgrade_and_a_rollback,
    job_in_postgres_survives_a_rolling_upgrade_and_a_rollback,
);
