//! Helpers for randomized tests: seed selection, step logging, and temporary faults.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use actix_memberlist::network::memory::MemoryNetwork;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// Returns the seeds to run, and whether to print the steps of the run.
///
/// If `{name}_SEED` is set, only that seed runs, and its steps are printed. Otherwise `{name}_SEEDS` sets the
/// number of seeds, which defaults to `usual`.
///
/// # Panics
///
/// Panics if either variable is not a number.
pub fn seeds(name: &str, usual: u64) -> (Range<u64>, bool) {
    let number = |end: &str| {
        let text = std::env::var(format!("{name}_{end}")).ok();
        text.map(|text| text.parse::<u64>().expect("the seed variable should be a number"))
    };
    match number("SEED") {
        Some(seed) => (seed..seed + 1, true),
        None => (0..number("SEEDS").unwrap_or(usual), false),
    }
}

/// Runs the seeds on several threads, and returns each seed with its result.
///
/// # Panics
///
/// Panics if `run` panics.
pub fn run_all<T: Send>(seeds: Range<u64>, run: impl Fn(u64) -> T + Sync) -> Vec<(u64, T)> {
    let seeds = Mutex::new(seeds);
    let next_seed = || seeds.lock().expect("lock poisoned").next();
    let work = || std::iter::from_fn(next_seed).map(|seed| (seed, run(seed))).collect::<Vec<_>>();

    let threads = std::thread::available_parallelism().map_or(2, usize::from).min(8);
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("a run panicked")).collect()
    })
}

/// Prints the steps of a run with timestamps, if enabled.
pub struct Story(Option<Instant>);

impl Story {
    /// Creates the log of a run that starts now.
    pub fn new(is_printed: bool) -> Self {
        Self(is_printed.then(Instant::now))
    }

    /// Prints a step.
    pub fn tell(&self, what: impl FnOnce() -> String) {
        if let Some(start) = self.0 {
            println!("{:>9.3} {}", start.elapsed().as_secs_f64(), what());
        }
    }
}

/// Replaces item `i`, or appends the item if `i` is out of range.
pub fn put<T>(all: &mut Vec<T>, i: usize, item: T) {
    match all.get_mut(i) {
        Some(old) => *old = item,
        None => all.push(item),
    }
}

/// Spawns a task on the test's thread.
#[allow(clippy::disallowed_methods, reason = "test tasks have no supervisor to bypass")]
pub fn spawn<T: 'static>(task: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    actix_rt::spawn(task)
}

/// Blocks traffic from `from` to `to`, or in both directions, and restores it after `time`.
pub fn cut_for(network: MemoryNetwork, from: SocketAddr, to: SocketAddr, both_ways: bool, time: Duration) {
    network.cut(from, to);
    if both_ways {
        network.cut(to, from);
    }
    spawn(async move {
        sleep(time).await;
        network.heal_link(from, to);
        network.heal_link(to, from);
    });
}
