//! A randomized campaign for messages between actors.
//!
//! Each seed draws its settings, its workload and its kinds of faults (`plan.rs`). Tasks on two to five nodes
//! then send messages through the public API, and a ledger records what happens to each message. The campaign
//! checks the properties in [`Check`], and reports all that a seed violates.
//!
//! # Excuses
//!
//! - An acknowledged message is lost if its actor or its process stops. A leave must report that loss.
//! - Order holds only within one route and one lane. Across types, it holds only on the ordered lane.
//! - Other types may overtake a type that is paused, or that has 64 messages or 4 MiB unfinished at the actor.
//! - Other types may also overtake a type whose named `Recipient` waits because too many requests are pending.
//! - A call that does not wait may fail because a queue is full.
//! - A response is replaced by an error if its queue is full.
//! - A `Recipient` reports no delivery result.
//! - A request that is in transit when its receiver has left may have an unknown outcome.
//! - A leave may abandon accepted work after half of its timeout, and need not refuse local messages.
//! - A link that loses a connection while it is still connecting may wait for `tcp_timeout`.
//! - Leaves and latencies are checked only while no unrelated fault can have an effect.
//!
//! `LINK_SEEDS=5000` runs 5,000 seeds. `LINK_SEED=17` runs one seed and prints its events:
//!
//! ```text
//! LINK_SEED=17 cargo test --profile optimized --workspace --test virtual_time link_faults:: -- --nocapture
//! ```

use std::collections::BTreeMap;
use std::panic::catch_unwind;

use actix_memberlist::Cause;
use actix_memberlist::internal::panic_message;
use memberlist_tests::campaign::{run_all, seeds};
use memberlist_tests::paused;

mod calls;
mod campaign;
mod checks;
mod faults;
mod ledger;
mod messages;
mod plan;
mod process;
mod recovery;
mod sender;
mod worker;

use campaign::Campaign;
use checks::{Check, Findings};
use ledger::Outcome;

/// The number of seeds without `LINK_SEEDS`.
const SEEDS: u64 = if cfg!(debug_assertions) { 120 } else { 5000 };

/// Maximum number of seeds for which the violation of one check is printed in full.
const MAX_EXAMPLES: usize = 5;

#[test]
fn messages_keep_their_guarantees_under_random_workloads_and_faults() {
    let (seeds, is_replay) = seeds("LINK", SEEDS);
    let mut outcomes = BTreeMap::<Outcome, usize>::new();
    let mut failures = BTreeMap::<Check, BTreeMap<u64, String>>::new();
    for (seed, findings) in run_all(seeds.clone(), |seed| run(seed, is_replay)) {
        for (outcome, count) in findings.outcomes {
            *outcomes.entry(outcome).or_default() += count;
        }
        for (check, example) in findings.violations {
            failures.entry(check).or_default().insert(seed, example);
        }
    }

    println!("seeds {seeds:?}: {outcomes:?}");
    for (check, examples) in &failures {
        println!("{check:?} fails for {} seeds: {:?}", examples.len(), examples.keys());
        for (seed, example) in examples.iter().take(MAX_EXAMPLES) {
            println!("  LINK_SEED={seed}: {example}");
        }
    }
    assert!(failures.is_empty(), "{:?} failed; set LINK_SEED to replay a seed", failures.keys());

    // Runs without any failed call would prove little.
    let expected = [
        Outcome::Done,
        Outcome::Rejected,
        Outcome::Never(Cause::Busy),
        Outcome::Never(Cause::LinkLost),
        Outcome::Unknown(Cause::LinkLost),
        Outcome::Unanswered,
    ];
    for outcome in expected {
        assert!(is_replay || outcomes.contains_key(&outcome), "{outcome:?} never occurred");
    }
}

fn run(seed: u64, is_replay: bool) -> Findings {
    let run = || paused(async { Campaign::begin(seed, is_replay).await.run().await });
    catch_unwind(run).unwrap_or_else(|panic| {
        let mut findings = Findings::default();
        findings.fail(Check::NoPanic, || panic_message(&*panic));
        findings
    })
}
