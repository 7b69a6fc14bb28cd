//! A randomized campaign for `keep_state`.
//!
//! Each seed draws a cluster, a workload and up to three faults (`plan.rs`). Each fault has its own episode:
//! clients use carts through the public API, the fault happens, the cluster recovers, and an audit reads every
//! cart. The campaign then checks the properties in [`checks::Check`] against the ledger of that episode.
//!
//! # Excuses
//!
//! A change may be lost in these cases:
//!
//! - The cart has had no request for its lifetime.
//! - Both copies crash. The cart's next actor must then get `StateOrigin::MaybeLost`.
//! - The last replica leaves, or a leave runs out of time. The loss must be counted.
//! - Both sides of a partition change the cart, or one side changes a cart that it lacks or has let expire. The
//!   loss must be counted. Until the sides have merged, their responses may be outdated.
//! - The minority of a partition changes a cart that the majority has let expire. The loss must be counted.
//! - Several replicas are paused, which has the effects of a partition.
//! - One side deletes a cart that has not changed within its lifetime, and the other side reads it later.
//! - With `back_up_every`, the owner fails within the interval. If only the actor fails, the loss must be counted.
//!
//! A request may fail in these cases:
//!
//! - Its caller is faulty or has left, or the request was in flight at a faulty replica.
//! - Several replicas are faulty, or no side of a partition has the majority.
//! - It was in flight while the sides of a partition merged conflicting changes.
//! - The lease of a faulty replica outlasts the request.
//! - A round trip is too long for the `lan` preset, so that replicas are declared dead.
//! - It is a post, whose short timeout covers neither a failover, nor slow links, nor a stop during a long poll.
//! - Its actor cannot start, stops, panics, grows too large, or outlasts a short grace period.

use memberlist_tests::campaign::{by_tier, seeds};

mod campaign;
mod cart;
mod checks;
mod clients;
mod faults;
mod ledger;
mod plan;
mod release;
mod takeovers;

use campaign::Campaign;

/// The number of seeds that cover every situation.
const SEEDS: u64 = 32;

#[test]
fn kept_states_keep_their_guarantees_under_random_workloads_and_faults() {
    let totals = seeds(0..by_tier(6, SEEDS, 2000)).run_scripts(plan::draw, Campaign::run);

    // Runs in which the faults have no effect would prove little.
    totals.assert_covered(
        SEEDS,
        [
            "responses",
            "refusals",
            "unknown outcomes",
            "lost carts",
            "counted losses",
            "timers",
            "outdated timers",
        ],
    );
}
