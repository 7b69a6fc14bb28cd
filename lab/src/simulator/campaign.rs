//! Runs many seeds in parallel, and shrinks failing schedules.

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use actix_memberlist::internal::{ignore_poison, lock};
use actix_memberlist::testing::Pair;

use super::{Broken, Fault, Plan, Report, Rule};

/// The states that a member can have at a node that receives an update about it.
pub const STATES: [&str; 7] = ["unknown", "alive", "suspect", "dead", "left", "another run", "self"];

/// The kinds of membership update: from messages, from push/pull (`told-`), and from the local failure
/// detector (`accuse`).
pub const KINDS: [&str; 9] =
    ["alive", "suspect", "dead", "left", "told-alive", "told-suspect", "told-dead", "told-left", "accuse"];

/// The kinds of events for subscribers.
pub const EVENTS: [&str; 10] = [
    "snapshot",
    "joined",
    "updated",
    "suspected",
    "unreachable",
    "refuted",
    "left",
    "dead",
    "reaped",
    "conflict",
];

/// Name of the effect that counts push/pulls interrupted by the `resets` fault.
const INTERRUPTED_PUSH_PULLS: &str = "torn exchanges";

/// Coverage threshold: every (state, kind) pair and every event kind must occur on average once per this many
/// runs.
pub const RARE: u64 = 10;

/// Coverage threshold: every fault must occur in at least one in this many runs. Runs in TCP-only mode do
/// not raise the threshold, because many faults affect only datagrams.
pub const FAULT_COVERAGE_RATIO: u64 = 5;

/// Minimum number of runs for checking coverage. Smaller campaigns may miss cases by chance.
pub const MIN_COVERAGE_RUNS: u64 = 1000;

/// The results of a campaign.
#[derive(Debug, Default)]
pub struct Campaign {
    /// The number of runs.
    pub runs: u64,
    /// The number of runs in which all nodes were in TCP-only mode.
    pub tcp_only_runs: u64,
    /// The seeds whose runs violated an invariant.
    pub failed: Vec<(u64, Report)>,
    /// The number of runs in which each fault happened.
    pub faults: BTreeMap<&'static str, u64>,
    /// The number of membership updates of each kind for members in each state: (state, kind).
    pub met: BTreeMap<Pair, u64>,
    /// The number of distinct faults in each run.
    pub kinds: Vec<usize>,
    /// The number of events that subscribers received, by kind.
    pub heard: BTreeMap<&'static str, u64>,
    /// The convergence time of each run.
    pub agreed: Vec<Duration>,
    /// The number of runs in which each network effect or an interrupted push/pull occurred.
    pub effects: BTreeMap<&'static str, u64>,
    /// Maximum over all runs of the peak memory per node and of the memory retained after the run, in bytes.
    pub memory: (u64, i64),
    /// False positives between nodes that had had no fault: the total, the number of affected runs, and the
    /// longest duration with its seed.
    pub alarms: (u64, u64, (Duration, u64)),
}

/// Real-time limit for a run: a base plus an amount per node. This is 100 times the duration on a slow
/// machine.
const HANG_TIMEOUT: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(5));

/// Runs a plan, and reports the seed if the simulator itself panics or hangs. Actor panics are handled within
/// the run.
pub fn guarded(run: impl Fn(&Plan) -> Report, plan: &Plan) -> Report {
    let (seed, nodes) = (plan.seed, plan.nodes);
    let most = HANG_TIMEOUT.0 + HANG_TIMEOUT.1 * u32::try_from(nodes).unwrap_or(u32::MAX);
    // The only way to stop a thread in an endless loop is to exit the process.
    let hangs = move || {
        println!("seed {seed}: timed out after {most:?}\n  {}", Plan::replay(seed, nodes));
        std::process::exit(1);
    };
    let run = || std::panic::catch_unwind(AssertUnwindSafe(|| run(plan)));
    within(most, hangs, run).unwrap_or_else(|_| {
        let broken = Broken { rule: Rule::Panics, how: "the run itself panicked".into() };
        Report { broken: Some((Duration::ZERO, broken)), ..Report::default() }
    })
}

/// Calls `run`. If it takes longer than `most`, calls `late` on another thread.
fn within<T>(most: Duration, late: impl FnOnce() + Send + 'static, run: impl FnOnce() -> T) -> T {
    let (_over, waits) = channel::<()>();
    std::thread::spawn(move || {
        if waits.recv_timeout(most) == Err(RecvTimeoutError::Timeout) {
            late();
        }
    });
    run()
}

impl Campaign {
    /// Calls `run` for every seed on `threads` threads, stopping after `most` failures. `nodes` returns the
    /// cluster size for a seed. `tell` is called after each run.
    pub fn go(
        seeds: Range<u64>,
        nodes: impl Fn(u64) -> usize + Sync,
        run: impl Fn(&Plan) -> Report + Sync,
        threads: usize,
        most: usize,
        tell: impl Fn(u64, &Report) + Sync,
    ) -> Self {
        let (next, all) = (AtomicU64::new(seeds.start), Mutex::new(Self::default()));
        let threads = seeds.end.saturating_sub(seeds.start).min(threads as u64);
        std::thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(|| {
                    loop {
                        let seed = next.fetch_add(1, Relaxed);
                        let enough = lock(&all).failed.len() >= most;
                        if seed >= seeds.end || enough {
                            return;
                        }
                        let report = guarded(&run, &Plan::of(seed, nodes(seed)));
                        tell(seed, &report);
                        lock(&all).add(seed, report);
                    }
                });
            }
        });
        let mut all = ignore_poison(all.into_inner());
        all.failed.sort_by_key(|(seed, _)| *seed);
        all.agreed.sort_unstable();
        all.kinds.sort_unstable();
        all
    }

    /// Adds the report of one run.
    pub fn add(&mut self, seed: u64, report: Report) {
        self.runs += 1;
        self.tcp_only_runs += u64::from(report.is_tcp_only);
        for fault in report.faults.keys() {
            *self.faults.entry(fault).or_default() += 1;
        }
        self.kinds.push(report.faults.len());
        for (pair, n) in &report.met {
            *self.met.entry(*pair).or_default() += n;
        }
        for (kind, n) in &report.heard {
            *self.heard.entry(kind).or_default() += n;
        }
        self.agreed.extend(report.agreed);
        let network = &report.network;
        let effects = [
            ("lost", network.lost),
            ("duplicated", network.duplicated),
            ("cut", network.cut),
            ("too large", network.too_large),
            ("spoilt", network.spoilt),
            ("replayed", network.replayed),
            ("unsent", network.unsent),
            ("broken streams", network.broken),
            ("refused dials", network.refused),
            ("blocked datagrams", network.blocked),
            ("rejected dials", network.rejected),
            (INTERRUPTED_PUSH_PULLS, report.torn),
        ];
        for (effect, n) in effects {
            *self.effects.entry(effect).or_default() += u64::from(n > 0);
        }
        self.memory = (self.memory.0.max(report.memory.0), self.memory.1.max(report.memory.1));
        let (alarms, longest) = report.alarms;
        self.alarms = (
            self.alarms.0 + alarms,
            self.alarms.1 + u64::from(alarms > 0),
            self.alarms.2.max((longest, seed)),
        );
        if report.broken.is_some() {
            self.failed.push((seed, report));
        }
    }

    /// Returns the (state, kind) pairs that occur less than once per [`RARE`] runs. Updates from the local
    /// failure detector are excluded, because they occur in only a few states.
    pub fn rare(&self) -> Vec<(Pair, u64)> {
        let pairs = STATES.into_iter().flat_map(|state| KINDS.map(|kind| (state, kind)));
        let all =
            pairs.filter(|(state, kind)| *kind != "accuse" && *state != "another run" && *state != "self");
        all.map(|pair| (pair, self.met.get(&pair).copied().unwrap_or_default()))
            .filter(|(_, n)| n * RARE < self.runs)
            .collect()
    }

    /// Describes the faults, events and (state, kind) pairs that occurred too rarely. Returns an empty list
    /// for fewer than 1,000 runs.
    pub fn uncovered(&self) -> Vec<String> {
        if self.runs < MIN_COVERAGE_RUNS {
            return Vec::new();
        }
        let runs = self.runs;
        let mut all = Vec::new();
        for name in Fault::NAMES.into_iter().chain([INTERRUPTED_PUSH_PULLS]) {
            let n = self.faults.get(name).or(self.effects.get(name)).copied().unwrap_or_default();
            if n * FAULT_COVERAGE_RATIO < runs - self.tcp_only_runs {
                all.push(format!(
                    "{name} occurred in {n} of {runs} runs (minimum 20 % of the runs with UDP)"
                ));
            }
        }
        for kind in EVENTS {
            let n = self.heard.get(kind).copied().unwrap_or_default();
            if n * RARE < runs {
                all.push(format!("event \"{kind}\" occurred {n} times in {runs} runs"));
            }
        }
        let rare = self.rare().into_iter();
        all.extend(rare.map(|((state, kind), n)| {
            format!("{kind} in state {state} occurred {n} times in {runs} runs (minimum 1 per 10 runs)")
        }));
        all
    }

    /// Returns the faults that never occurred.
    pub fn missing(&self) -> Vec<&'static str> {
        Fault::NAMES.into_iter().filter(|name| !self.faults.contains_key(name)).collect()
    }
}

/// Searches for the smallest schedule that still violates `rule`, using at most `most` runs. It removes
/// events, then removes nodes from events, then shortens events.
pub fn shrink(plan: &Plan, rule: Rule, most: usize, run: impl Fn(&Plan) -> Report) -> Plan {
    let mut best = plan.clone();
    let mut left = most;
    let mut fails = |plan: &Plan| {
        left = left.saturating_sub(1);
        left > 0 && guarded(&run, plan).broken.is_some_and(|(_, broken)| broken.rule == rule)
    };
    let mut smaller = true;
    while std::mem::take(&mut smaller) {
        for at in (0..best.events.len()).rev() {
            let mut without = best.clone();
            without.events.remove(at);
            if fails(&without) {
                (best, smaller) = (without, true);
            }
        }
        for at in 0..best.events.len() {
            for one in (0..best.events[at].who.len()).rev() {
                let mut fewer = best.clone();
                fewer.events[at].who.remove(one);
                if !fewer.events[at].who.is_empty() && fails(&fewer) {
                    (best, smaller) = (fewer, true);
                }
            }
            let mut shorter = best.clone();
            shorter.events[at].lasts /= 2;
            if shorter.events[at].lasts > Duration::from_millis(200) && fails(&shorter) {
                (best, smaller) = (shorter, true);
            }
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_reports_a_run_that_hangs_and_no_other() {
        let (late, heard) = channel();
        let of = |name: &'static str| {
            let late = late.clone();
            move || late.send(name).expect("receiver should be alive")
        };
        within(Duration::from_secs(3600), of("short"), || ());
        let first = within(Duration::from_millis(1), of("long"), || heard.recv());
        assert_eq!(first, Ok("long"));
        drop(late);
        // No other watchdog is left that could report.
        assert!(heard.recv().is_err());
    }

    #[test]
    fn campaign_reports_coverage_gaps() {
        let faults = Fault::NAMES.into_iter().map(|name| (name, 250)).collect();
        let pairs = STATES.into_iter().flat_map(|state| KINDS.map(|kind| ((state, kind), 100)));
        let heard = EVENTS.into_iter().map(|kind| (kind, 100)).collect();
        let effects = [(INTERRUPTED_PUSH_PULLS, 200)].into();
        let mut all =
            Campaign { runs: 1000, faults, effects, met: pairs.collect(), heard, ..Campaign::default() };
        assert_eq!(all.uncovered(), Vec::<String>::new());
        all.faults.insert("loss", 199);
        all.met.insert(("suspect", "told-left"), 99);
        all.met.insert(("self", "told-left"), 0);
        all.heard.remove("reaped");
        assert_eq!(all.uncovered().len(), 3, "{:?}", all.uncovered());
        all.runs = 999;
        assert_eq!(all.uncovered(), Vec::<String>::new());
    }
}
