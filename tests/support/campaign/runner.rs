//! Selects the seeds of a test, and runs them.

use std::fmt::Debug;
use std::num::NonZeroU64;
use std::ops::{Range, RangeInclusive};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::thread;

use actix_memberlist::internal::{lock, panic_message};
use actix_memberlist::testing::TestCluster;

use super::findings::{Findings, Totals};
use super::report::{Report, print_replay};
use super::script::Script;
use super::story::Story;
use super::variables::{by_tier, replayed_seed, replayed_steps, seed_count};

/// Several campaigns run concurrently, and each of their threads holds a whole cluster in memory.
const MAX_THREADS: usize = 8;

/// The check that a panic violates, such as a failed assertion.
const NO_PANIC: &str = "NoPanic";

/// Returns the seeds to run: the `usual` ones, unless `SEED` or `SEEDS` is set.
pub fn seeds(usual: Range<u64>) -> Seeds {
    // Invalid values must fail now, and not while a failure is being reported.
    by_tier((), (), ());
    replayed_steps();

    let usual_count = NonZeroU64::new(usual.end - usual.start).expect("a test needs at least one seed");
    let count = seed_count().unwrap_or(usual_count).get();
    let replayed = replayed_seed();
    let remaining = match replayed {
        Some(seed) => seed..=seed,
        None => usual.start..=usual.start.saturating_add(count - 1),
    };
    Seeds { remaining, is_replay: replayed.is_some(), current: None, story: None }
}

/// The seeds of one test. If the body of a loop over them panics, the destructor reports the current seed.
pub struct Seeds {
    remaining: RangeInclusive<u64>,
    is_replay: bool,
    current: Option<u64>,
    story: Option<Story>,
}

impl Seeds {
    /// Runs the seeds on several threads, and returns their results in order. A seed fails by panicking.
    #[track_caller]
    pub fn run<T: Send>(self, run: impl Fn(u64) -> T + Sync) -> Vec<T> {
        let mut results = Vec::new();
        let mut report = Report::default();
        for (seed, result) in self.collect_results(|seed| catch(|| run(seed))) {
            match result {
                Ok(result) => results.push(result),
                Err(message) => report.add(seed, NO_PANIC.to_owned(), message),
            }
        }

        report.print();
        report.assert_passed();
        results
    }

    /// Draws and runs a script for each seed, on several threads. Shrinks the first failure of each check.
    #[track_caller]
    pub fn run_scripts<Plan: Clone + Debug, Step: Clone + Debug>(
        self,
        draw: fn(u64) -> Script<Plan, Step>,
        run: fn(Script<Plan, Step>) -> Findings,
    ) -> Totals {
        let steps = replayed_steps();
        let run_seed = |seed| match &steps {
            Some(steps) => run(draw(seed).select(steps)),
            None => run(draw(seed)),
        };

        let mut totals = Totals::default();
        let mut report = Report::default();
        for (seed, findings) in self.collect_results(|seed| findings_of(|| run_seed(seed))) {
            totals.add(&findings);
            for (check, violation) in findings.violations {
                report.add(seed, check, violation);
            }
        }
        println!("{totals:?}");
        report.print();

        if steps.is_none() {
            for (check, seed) in report.first_failures() {
                print_shrunk(&draw(seed), check, run);
            }
        }
        report.assert_passed();
        totals
    }

    fn collect_results<T: Send>(&self, run: impl Fn(u64) -> T + Sync) -> Vec<(u64, T)> {
        let results = Mutex::new(Vec::new());
        self.run_on_threads(&|seed| {
            let result = run(seed);
            lock(&results).push((seed, result));
        });

        let mut results = results.into_inner().expect("lock poisoned");
        results.sort_by_key(|(seed, _)| *seed);
        results
    }

    fn run_on_threads(&self, run: &(dyn Fn(u64) + Sync)) {
        let remaining = Mutex::new(self.remaining.clone());
        let next_seed = || lock(&remaining).next();
        let work = || {
            while let Some(seed) = next_seed() {
                let _story = self.is_replay.then(Story::begin);
                run(seed);
            }
        };

        let threads = thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
        thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(work);
            }
        });
    }

    fn report_current(&self) {
        if let Some(seed) = self.current {
            println!("\nThe test fails for the seed {seed}");
            print_replay(seed, None);
        }
    }
}

impl Iterator for Seeds {
    type Item = u64;

    fn next(&mut self) -> Option<u64> {
        self.current = self.remaining.next();
        self.story = (self.is_replay && self.current.is_some()).then(Story::begin);
        self.current
    }
}

impl Drop for Seeds {
    fn drop(&mut self) {
        if thread::panicking() {
            self.report_current();
        }
    }
}

/// Implements [`cluster_test`](crate::cluster_test).
pub fn run_cluster_test<T>(
    count: u64,
    test: impl AsyncFn(TestCluster) -> T,
    is_failure: fn(&T) -> bool,
) -> T {
    let mut seeds = seeds(0..count);
    let mut last_result = None;
    for seed in &mut seeds {
        let result = last_result.insert(TestCluster::run(seed, &test));
        if is_failure(result) {
            break;
        }
    }

    // A seed is still current only if the loop has ended early.
    seeds.report_current();
    last_result.expect("at least one seed should have run")
}

fn print_shrunk<Plan: Clone + Debug, Step: Clone + Debug>(
    script: &Script<Plan, Step>,
    check: &str,
    run: fn(Script<Plan, Step>) -> Findings,
) {
    let seed = script.seed;
    let violation_in = |script| findings_of(|| run(script)).violations.remove(check);
    let kept = script.shrink(|script| violation_in(script).is_some());
    let Some(violation) = violation_in(script.select(&kept)) else {
        println!("\nSeed {seed} cannot be shrunk, because {check} does not fail in every run of that seed.");
        return;
    };

    println!("\n{check} still fails with {} of the {} steps of seed {seed}:", kept.len(), script.steps.len());
    script.print(&kept);
    println!("  result: {violation}");
    print_replay(seed, Some(&kept));
}

fn findings_of(run: impl FnOnce() -> Findings) -> Findings {
    catch(run).unwrap_or_else(|message| {
        let mut findings = Findings::default();
        findings.violations.insert(NO_PANIC.to_owned(), message);
        findings
    })
}

fn catch<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| panic_message(&*panic))
}
