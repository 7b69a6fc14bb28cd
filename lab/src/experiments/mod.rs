//! Published and new experiments, run against the real code in virtual time. Each experiment produces a table
//! with a row per case and [`Policy`].

mod address_reuse;
mod broadcasts;
mod churn;
mod crash;
mod dead_seeds;
mod fleet;
mod leave;
mod load;
mod member_events;
mod networks;
mod partial_failures;
mod plot;
mod policy;
mod rapid;
mod recovery;
mod restart;
mod scale;
mod slow_members;
mod standstill;
mod table;

use std::sync::Mutex;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use actix_memberlist::Config;
use actix_memberlist::internal::{ignore_poison, lock};
pub use broadcasts::{Arrivals, broadcast};
pub use fleet::Fleet;
pub use load::{Load, Rates};
pub use member_events::{Heard, Said, Told};
pub use plot::plot;
pub use policy::Policy;
pub use table::{Figure, Row, json, markdown};

use memberlist_tests::paused;

/// The interval at which progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Options for running an experiment.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of nodes. `None` uses the experiment's default.
    pub nodes: Option<usize>,
    /// Fraction of packets lost in `swim`. `None` uses the default set of loss rates.
    pub loss: Option<f64>,
    /// The policy to run. `None` runs all policies.
    pub policy: Option<Policy>,
    /// The number of runs for each row of the table.
    pub repeats: u64,
    /// Seed of the first run. Later runs use consecutive seeds.
    pub seed: u64,
    /// Number of concurrent runs.
    pub threads: usize,
    /// Overrides for the settings of [`Policy::Ours`], in configuration file format.
    pub set: Vec<(String, serde_json::Value)>,
}

impl Options {
    /// Returns the configuration for `policy`. The overrides in `set` apply only to [`Policy::Ours`].
    ///
    /// # Panics
    /// Panics if [`Options::check`] fails.
    pub fn config(&self, policy: Policy) -> Config {
        match policy {
            Policy::Ours => self.check().expect("overrides should be valid"),
            Policy::Memberlist => policy.config(),
        }
    }

    /// Returns the configuration of [`Policy::Ours`] with the overrides in `set` applied.
    ///
    /// # Errors
    /// Fails if `set` contains an unknown setting or an invalid value.
    pub fn check(&self) -> Result<Config, String> {
        let mut data = serde_json::to_value(Policy::Ours.config()).map_err(|error| error.to_string())?;
        for (name, value) in &self.set {
            let known = data.get_mut(name).filter(|_| name != "preset");
            *known.ok_or_else(|| format!("unknown setting {name}"))? = value.clone();
        }
        let config: Config = serde_json::from_value(data).map_err(|error| error.to_string())?;
        config.validate().map_err(|error| error.to_string())?;
        Ok(config)
    }

    fn policies(&self) -> impl Iterator<Item = Policy> + use<> {
        let only = self.policy;
        Policy::ALL.into_iter().filter(move |policy| only.is_none_or(|only| only == *policy))
    }

    /// Returns a row for each case and policy.
    fn rows<C: Copy>(&self, cases: impl IntoIterator<Item = C>, row: impl Fn(C, Policy) -> Row) -> Vec<Row> {
        let pairs = cases.into_iter().flat_map(|case| self.policies().map(move |policy| (case, policy)));
        pairs.map(|(case, policy)| row(case, policy)).collect()
    }

    /// Returns the seeds to run for each row.
    fn seeds(&self) -> impl Iterator<Item = u64> + use<> {
        let first = self.seed;
        (0..self.repeats).map(move |repeat| first + repeat)
    }

    /// Calls `run` once per seed in virtual time, and returns the results.
    fn runs<T: Send>(&self, run: impl AsyncFn(u64) -> T + Sync) -> Vec<T> {
        self.each(self.seeds(), |seed| paused(run(seed)))
    }

    /// Calls `run` for each item of `runs` on the configured number of threads, and returns the results in
    /// order. Prints progress periodically.
    fn each<R: Copy + Sync, T: Send>(
        &self,
        runs: impl Iterator<Item = R>,
        run: impl Fn(R) -> T + Sync,
    ) -> Vec<T> {
        let runs: Vec<_> = runs.collect();
        let threads = self.threads.min(runs.len());
        let next = AtomicUsize::new(0);
        // The results, and the time of the last message about progress.
        let seen = Mutex::new((Vec::new(), Instant::now()));
        std::thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(|| {
                    loop {
                        let at = next.fetch_add(1, Relaxed);
                        let Some(this) = runs.get(at) else { return };
                        let one = run(*this);
                        let mut seen = lock(&seen);
                        seen.0.push((at, one));
                        if seen.1.elapsed() > PROGRESS_INTERVAL && seen.0.len() < runs.len() {
                            seen.1 = Instant::now();
                            eprintln!("{} of {} runs", seen.0.len(), runs.len());
                        }
                    }
                });
            }
        });
        let (mut seen, _) = ignore_poison(seen.into_inner());
        seen.sort_by_key(|(at, _)| *at);
        seen.into_iter().map(|(_, one)| one).collect()
    }
}

type Run = fn(&Options) -> Vec<Row>;

/// All experiments: name, description, and the function that runs it.
pub const ALL: &[(&str, &str, Run)] = &[
    ("swim", "one of N nodes crashes: detection time", crash::swim),
    (
        "networks",
        "one member fails or is disturbed, behind firewalls, proxies or without UDP",
        networks::detection,
    ),
    ("scalecube", "one of N nodes updates its metadata: dissemination time", crash::scalecube),
    ("lifeguard-threshold", "some of 128 members block once", slow_members::threshold),
    ("lifeguard-interval", "some of 128 members block repeatedly for two minutes", slow_members::interval),
    ("starved", "some of 128 members repeatedly read late for two minutes", slow_members::starved),
    (
        "frozen-hosts",
        "some of 128 hosts freeze for a few seconds, including their kernels",
        standstill::frozen,
    ),
    ("stopped", "some of 128 processes pause for a few seconds while their kernels run", standstill::stopped),
    (
        "rapid-flipflop",
        "1 % of members lose all inbound traffic for 20 s of every 40 s",
        partial_failures::flipflop,
    ),
    ("rapid-loss80", "1 % of members lose 80 % of inbound or outbound packets", partial_failures::loss80),
    ("rapid-bootstrap", "1,000 nodes start simultaneously, ten seconds after the first", rapid::bootstrap),
    ("rapid-crash", "ten of 1,000 nodes crash simultaneously", rapid::crash),
    ("I1", "all 4,500 nodes restart within a minute, without rejoin files", restart::mass),
    ("restart-at-once", "a quarter of 2,000 nodes restart simultaneously", restart::at_once),
    ("I2", "one member can reach only one peer", partial_failures::semi_detached),
    (
        "I3",
        "half of the nodes, or a single node, are partitioned for ten minutes",
        partial_failures::partition,
    ),
    ("I4", "a member accepts streams but receives no data or datagrams", partial_failures::blackhole),
    ("I5", "a node reuses the address of a crashed node of another cluster", address_reuse::address),
    ("I6", "continuous churn", churn::come_and_go),
    ("I7", "a node joins through 1,000 addresses, of which half or all but one are down", dead_seeds::dead),
    ("I8", "a member's network is down, so every send fails", partial_failures::no_network),
    ("I9", "members of a cluster of 3,600 leave with a five-second timeout", leave::at_scale),
    ("I10", "application broadcasts during churn", churn::broadcasts),
    ("I11", "1 % or 10 % of members block for a minute", partial_failures::stopped),
    ("scale", "CPU time and memory of an idle cluster, by size", scale::cost),
];

/// Runs the named experiment. Returns `None` if the name is unknown.
pub fn run(name: &str, options: &Options) -> Option<Vec<Row>> {
    ALL.iter().find(|(known, ..)| *known == name).map(|(.., run)| run(options))
}
