//! A randomized campaign for `keep_state`.
//!
//! Each seed draws a cluster, a workload and up to three faults (`plan.rs`). Each fault has its own episode:
//! clients use carts through the public API, the fault happens, the cluster recovers, and an audit reads every
//! cart. The campaign then checks the properties in [`Check`] against the ledger of that episode.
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
//! - Its actor cannot start, stops, panics, grows too large, or outlasts a short grace period.
//!
//! `STATE_SEEDS=2000` runs 2,000 seeds. `STATE_SEED=17` runs one seed, and prints its events and its log:
//!
//! ```text
//! STATE_SEED=17 cargo test --profile optimized --workspace --test virtual_time state_faults:: -- --nocapture
//! ```

use std::collections::BTreeMap;
use std::panic::catch_unwind;

use actix_memberlist::internal::panic_message;
use actix_memberlist::testing::TestCluster;
use memberlist_tests::campaign::{run_all, seeds};
use memberlist_tests::log::Log;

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
use checks::{Check, Findings};

/// The number of seeds without `STATE_SEEDS`.
const SEEDS: u64 = 24;

/// Maximum number of seeds for which the violation of one check is printed in full.
const MAX_EXAMPLES: usize = 5;

#[test]
fn kept_states_keep_their_guarantees_under_random_workloads_and_faults() {
    let (seeds, is_replay) = seeds("STATE", SEEDS);
    let mut totals = BTreeMap::<&str, usize>::new();
    let mut failures = BTreeMap::<Check, BTreeMap<u64, String>>::new();
    for (seed, findings) in run_all(seeds.clone(), |seed| run(seed, is_replay)) {
        for (name, count) in findings.totals {
            *totals.entry(name).or_default() += count;
        }
        for (check, example) in findings.violations {
            failures.entry(check).or_default().insert(seed, example);
        }
    }

    println!("seeds {seeds:?}: {totals:?}");
    for (check, examples) in &failures {
        println!("{check:?} fails for {} seeds: {:?}", examples.len(), examples.keys());
        for (seed, example) in examples.iter().take(MAX_EXAMPLES) {
            println!("  STATE_SEED={seed}: {example}");
        }
    }
    assert!(failures.is_empty(), "{:?} failed; set STATE_SEED to replay a seed", failures.keys());

    // Runs in which the faults have no effect would prove little.
    for name in ["responses", "refusals", "unknown outcomes", "lost carts", "counted losses"] {
        assert!(seeds.end - seeds.start < SEEDS || totals[name] > 0, "there were no {name}");
    }
}

fn run(seed: u64, is_replay: bool) -> Findings {
    let run = |log| TestCluster::run(seed, async |cluster| Campaign::new(cluster, log).run().await);
    let result = catch_unwind(|| if is_replay { Log::during(|log| run(Some(log))) } else { run(None) });
    result.unwrap_or_else(|panic| {
        let mut findings = Findings::default();
        findings.fail(Check::NoPanic, panic_message(&*panic));
        findings
    })
}
