//! A randomized campaign for starts and readiness.
//!
//! Each seed draws a deployment, its first start, and one or two further episodes (`plan.rs`): restarts, DNS
//! faults, and releases with a wrong setting or firewall. The campaign probes every replica ten times a second,
//! and checks the properties in [`Check`]. `rules.rs` derives the expected results from the deployment, not from
//! the replicas' reports.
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
//!
//! `START_SEEDS=2000` runs 2,000 seeds. `START_SEED=17` runs one seed, and prints its events and its log:
//!
//! ```text
//! START_SEED=17 cargo test --profile optimized --workspace --test virtual_time starts::replicas -- --nocapture
//! ```

use std::collections::BTreeMap;
use std::panic::catch_unwind;

use actix_memberlist::internal::panic_message;
use memberlist_tests::campaign::{run_all, seeds};
use memberlist_tests::log::Log;
use memberlist_tests::paused;

mod application;
mod campaign;
mod checks;
mod dns;
mod episodes;
mod plan;
mod replica;
mod rules;

use campaign::Campaign;
use checks::{Check, Totals, Verdict};

/// The number of seeds without `START_SEEDS`.
const SEEDS: u64 = 200;

/// Maximum number of seeds for which the violation of one check is printed in full.
const MAX_EXAMPLES: usize = 5;

#[test]
fn replicas_are_ready_only_in_their_cluster_under_random_starts_and_faults() {
    let (seeds, is_replay) = seeds("START", SEEDS);
    let mut totals = Totals::new();
    let mut failures = BTreeMap::<Check, BTreeMap<u64, String>>::new();
    for (seed, verdict) in run_all(seeds.clone(), |seed| run(seed, is_replay)) {
        match verdict {
            Ok(counts) => {
                for (name, count) in counts {
                    *totals.entry(name).or_default() += count;
                }
            }
            Err((check, example)) => {
                failures.entry(check).or_default().insert(seed, example);
            }
        }
    }

    println!("seeds {seeds:?}: {totals:?}");
    for (check, examples) in &failures {
        println!("{check:?} fails for {} seeds: {:?}", examples.len(), examples.keys());
        for (seed, example) in examples.iter().take(MAX_EXAMPLES) {
            println!("  START_SEED={seed}: {example}");
        }
    }
    assert!(failures.is_empty(), "{:?} failed; set START_SEED to replay a seed", failures.keys());

    // Runs in which every broken replica has an excuse would prove little.
    for name in ["refused replicas", "undialable replicas", "bootstraps", "audits of work"] {
        assert!(seeds.end - seeds.start < SEEDS || totals.contains_key(name), "there were no {name}");
    }
}

fn run(seed: u64, is_replay: bool) -> Verdict<Totals> {
    let run = |log| paused(async { Campaign::new(seed, log).run().await });
    let result = catch_unwind(|| if is_replay { Log::during(|log| run(Some(log))) } else { run(None) });
    result.unwrap_or_else(|panic| Err((Check::NoPanic, panic_message(&*panic))))
}
