//! A randomized campaign for starts and readiness.
//!
//! Each seed draws a deployment, its first start, and one or two further episodes (`plan.rs`): restarts, DNS
//! faults, releases with a wrong setting or firewall, and a new replica that is cut off from some of the old ones. A
//! deployment has the traits of real platforms: DNS that lags and caches missing names, `/etc/hosts`, empty variables, and lost pods that stay listed.
//!
//! Every replica has a scheduled job, a singleton task and a singleton actor. The campaign probes it ten times a second
//! from its start, and checks the properties in [`checks::Check`]. `rules.rs` derives the expected results from the
//! deployment, not from the replicas' reports.
//!
//! # Excuses
//!
//! Replicas may found a second cluster, and take work, in these cases:
//!
//! - DNS hides the running cluster for 15 s or longer.
//! - No seed refuses them, and they hold most of the listed addresses, or all other ports are closed, or they have
//!   rejoin files.
//!
//! Healthy replicas may need `bootstrap` if they hold at most half of the listed addresses, and another address is
//! silent, and they have no rejoin files. Behind a sidecar, neither closed ports nor rejoin files help. They
//! also need it if the only ready replicas have founded a second cluster, and cannot dial out.
//!
//! The campaign does not draw these cases, in which no rule can tell the healthy replicas from the broken ones:
//!
//! - Replicas refuse each other, and no healthy replica that was ever ready is running.
//! - Only one of two groups can dial the other, and neither has a replica that was ever ready or that a peer of
//!   its own group can dial.

use memberlist_tests::campaign::{by_tier, seeds};
use memberlist_tests::paused;

mod application;
mod campaign;
mod checks;
mod dns;
mod episodes;
mod half_connected;
mod jobs;
mod plan;
mod replica;
mod rules;

use campaign::Campaign;

/// The number of seeds that cover every situation.
const SEEDS: u64 = 200;

#[test]
fn replicas_are_ready_only_in_their_cluster_under_random_starts_and_faults() {
    let run = |script| paused(Campaign::run(script));
    let totals = seeds(0..by_tier(50, SEEDS, 2000)).run_scripts(plan::draw, run);

    // Runs in which every broken replica has an excuse would prove little.
    totals.assert_covered(
        SEEDS,
        [
            "scheduled runs",
            "turns of Task",
            "turns of Actor",
            "refused replicas",
            "undialable replicas",
            "cuts with fencing",
            "cuts without fencing",
            "bootstraps",
            "audits of work",
        ],
    );
}
