//! A nightly job over 365 nights of one cluster, with faults around each occurrence.
//!
//! Every occurrence has a complete run, unless an outage, a pause or a night of errors prevents it. The library counts
//! exactly those occurrences as skipped. A complete run is repeated only if a fault kept it from being
//! recorded, or on the other side of a partition without a lease store. The rules are in `year/audit.rs`.

mod audit;
mod billing;
mod calendar;
mod plan;
mod simulation;

use actix_memberlist::testing::TestCluster;
use memberlist_tests::campaign::{by_tier, seeds};

use self::billing::Storage;
use self::simulation::{Hits, Simulation};

/// The faults that must each affect at least one run, so that the test covers what it claims.
const REQUIRED_HITS: [&str; 25] = [
    "StartFirst deploy that interrupts a run",
    "StartFirst deploy that lets a run finish",
    "StopFirst deploy that interrupts a run",
    "StopFirst deploy that lets a run finish",
    "InPlace deploy that interrupts a run",
    "InPlace deploy that lets a run finish",
    "crash of the runner",
    "panic",
    "partition from peers",
    "partition from peers and lease store",
    "clock step of the runner",
    "runner whose clock is minutes ahead",
    "runner whose clock is minutes behind",
    "two faults in a row",
    "fault in the spring night",
    "fault in the autumn night",
    "occurrence skipped in an outage",
    "catch-up run after an outage",
    "occurrence skipped after failures",
    "pause through Deploy",
    "pause through CrashOfOwner",
    "pause through StopOfAll",
    "pause through CrashOfAll",
    "manual run that delays an occurrence",
    "manual run that waits for a scheduled run",
];

fn run_years(storage: Storage) {
    let run_year = |seed| TestCluster::run(seed, async |cluster| Simulation::run(cluster, storage).await);
    let years = seeds(0..by_tier(1, 1, 50)).run(run_year);

    let mut hits = Hits::new();
    for (kind, count) in years.into_iter().flatten() {
        *hits.entry(kind).or_default() += count;
    }
    println!("{storage:?}: {hits:#?}");

    let missing: Vec<_> = REQUIRED_HITS.iter().filter(|kind| !hits.contains_key(**kind)).collect();
    assert!(missing.is_empty(), "these faults never hit a run: {missing:?}");
}

#[test]
fn each_night_is_run_or_counted_without_a_lease_store() {
    run_years(Storage::SharedMap);
}

#[test]
fn each_night_is_run_or_counted_with_a_lease_store() {
    run_years(Storage::LeaseStore);
}
