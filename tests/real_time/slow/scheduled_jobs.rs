//! Runs a job every second on three processes with PostgreSQL, during continuous rolling deploys.
//!
//! The deploys last for 30 s, or for `SCHEDULE_SECONDS`:
//!
//! ```text
//! SCHEDULE_SECONDS=600 tests/support/scripts/postgres cargo test --profile optimized --workspace --test slow scheduled_jobs:: -- --include-ignored --nocapture
//! ```

use std::collections::VecDeque;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use memberlist_tests::agents::{Agents, NEWS};
use memberlist_tests::programs::{Executable, helper};
use nix::sys::signal::Signal;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use serde::Deserialize;

pub(crate) const REPLICAS: usize = 3;

/// A completed run. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Deserialize)]
struct Completion {
    due: u64,
    start: u64,
    end: u64,
    term: u64,
    saw_stop: bool,
}

#[derive(Default)]
struct Service {
    agents: Agents,
    /// The program of each replica, in the order of their starts. Further replicas run the last program.
    programs: Vec<Executable>,
    /// The options that select the lease store.
    options: Vec<String>,
    /// The numbers of the running replicas, oldest first.
    running: VecDeque<usize>,
    started: usize,
}

impl Service {
    fn start_replica(&mut self) {
        let number = self.started;
        let from = self.agents.now();
        let program = &self.programs[number.min(self.programs.len() - 1)];
        let options: Vec<_> = self.options.iter().map(String::as_str).collect();
        self.agents.start(number, program, self.running.back().copied(), &options);
        self.agents
            .wait_quietly("the replica is ready", from, [number], NEWS, |line| line["event"] == "ready");
        self.running.push_back(number);
        self.started += 1;
    }

    fn stop_oldest_replica(&mut self) {
        let number = self.running.pop_front().unwrap();
        let from = self.agents.now();
        self.agents.signal(number, Signal::SIGTERM);
        self.agents
            .wait_quietly("the replica has stopped", from, [number], NEWS, |line| line["event"] == "stopped");
        assert!(self.agents.end(number).success());
    }

    fn completions(&mut self) -> Vec<Completion> {
        let lines = self.agents.said(0, "run_completed");
        lines.into_iter().map(|(_, line)| serde_json::from_value(line).unwrap()).collect()
    }

    /// Waits until the job has completed a run that is not yet due at the time of the call.
    fn wait_for_next_occurrence(&mut self) {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        let deadline = Instant::now() + NEWS;
        while !self.completions().iter().any(|run| run.due > now) {
            assert!(Instant::now() < deadline, "the job does not run: {:?}", self.completions().last());
            sleep(Duration::from_millis(50));
        }
    }
}

#[test]
#[ignore = "needs tests/support/scripts/postgres, and takes 35 s"]
fn each_occurrence_completes_exactly_once_during_rolling_deploys() {
    assert!(
        std::env::var("DATABASE_URL").is_ok(),
        "DATABASE_URL is missing: put tests/support/scripts/postgres before the command"
    );
    let seconds = std::env::var("SCHEDULE_SECONDS").map_or(30, |text| text.parse().expect("a number"));
    assert_exactly_once_during_deploys(seconds, vec![current_program()], Vec::new());
}

pub(crate) fn current_program() -> Executable {
    helper("scheduled_job")
}

/// Replaces replicas for `seconds`, and until all `programs` have started. Then checks the runs. Each replica
/// gets `options`.
pub(crate) fn assert_exactly_once_during_deploys(
    seconds: u64,
    programs: Vec<Executable>,
    options: Vec<String>,
) {
    let mut service = Service { programs, options, ..Service::default() };
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
    for _ in 0..REPLICAS {
        service.start_replica();
    }
    service.wait_for_next_occurrence();

    let end = Instant::now() + Duration::from_secs(seconds);
    while Instant::now() < end || service.started < service.programs.len() {
        let stops_first = rng.random_ratio(1, 3);
        if stops_first {
            service.stop_oldest_replica();
        }
        service.start_replica();
        // The delay varies, so that the signals arrive in all phases of a run.
        sleep(Duration::from_millis(rng.random_range(0..1500)));
        if !stops_first {
            service.stop_oldest_replica();
        }
    }
    service.wait_for_next_occurrence();
    for _ in 0..REPLICAS {
        service.stop_oldest_replica();
    }

    let mut runs = service.completions();
    runs.sort_by_key(|run| run.start);
    let pairs = || runs.iter().zip(&runs[1..]);
    let moves = pairs().filter(|(before, run)| before.term != run.term).count();
    print_summary(&runs, service.started - REPLICAS, moves);
    for (before, run) in pairs() {
        assert_eq!(run.due, before.due + 1000, "an occurrence is missing or repeated: {before:?}, {run:?}");
        assert!(before.end <= run.start && before.term <= run.term, "{before:?}, {run:?}");
    }
    assert!(runs.iter().all(|run| run.due <= run.start), "a run started early: {runs:?}");
    assert_eq!(service.agents.said(0, "run_started").len(), runs.len(), "a leave did not wait for a run");
    for (_, line) in service.agents.said(0, "stopped") {
        let mut counters =
            ["skipped", "failures"].into_iter().flat_map(|name| line[name].as_object().unwrap());
        assert!(counters.all(|(_, count)| count == 0), "{line}");
    }
    assert!(moves > 0, "the job never moved to another replica");
}

fn print_summary(runs: &[Completion], replacements: usize, moves: usize) {
    let mut delays: Vec<_> = runs.iter().map(|run| run.start.saturating_sub(run.due)).collect();
    delays.sort_unstable();
    let count = runs.len();
    let stopping = runs.iter().filter(|run| run.saw_stop).count();
    println!(
        "{count} complete runs, {stopping} of them during a leave; {replacements} replacements; {moves} moves"
    );
    let [median, p99, maximum] = [count / 2, count * 99 / 100, count - 1].map(|rank| delays[rank]);
    println!("start delay: median {median} ms, 99th percentile {p99} ms, maximum {maximum} ms");
}
