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

use std::panic::catch_unwind;

use actix_memberlist::testing::TestCluster;
use memberlist_tests::campaign::seeds;
use memberlist_tests::log::Log;

use self::billing::Storage;
use self::simulation::{Hits, Simulation};

/// The number of seeds if `YEAR_SEEDS` is not set.
const SEEDS: u64 = if cfg!(debug_assertions) { 1 } else { 4 };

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

fn run_seed(seed: u64, storage: Storage, is_printed: bool) -> std::thread::Result<Hits> {
    catch_unwind(|| {
        TestCluster::run(seed, async |cluster| Simulation::run(cluster, storage, is_printed).await)
    })
}

fn run_and_print_warnings(seed: u64, storage: Storage) -> std::thread::Result<Hits> {
    Log::during(|log| {
        let outcome = run_seed(seed, storage, true);
        let lines = log.lines();
        // The year stops at the night that failed, so the last warnings belong to that night.
        let warnings: Vec<_> = lines.iter().filter(|line| line.level <= tracing::Level::WARN).collect();
        for line in &warnings[warnings.len().saturating_sub(30)..] {
            println!("{} {}", line.text, line.fields);
        }
        outcome
    })
}

fn run_years(storage: Storage) {
    let (seeds, is_printed) = seeds("YEAR", SEEDS);
    let (mut failed, mut hits) = (Vec::new(), Hits::new());
    for seed in seeds {
        match if is_printed { run_and_print_warnings(seed, storage) } else { run_seed(seed, storage, false) }
        {
            Ok(year) => year.into_iter().for_each(|(kind, count)| *hits.entry(kind).or_default() += count),
            Err(_) => {
                println!("seed {seed} failed");
                failed.push(seed);
            }
        }
    }
    println!("{storage:?}: {hits:#?}");
    assert!(failed.is_empty(), "YEAR_SEED: {failed:?}");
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
