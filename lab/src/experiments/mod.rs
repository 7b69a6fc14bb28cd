//! Experiments: published ones run again, and ones that nobody has published, with the real code in virtual time. Each
//! prints a table, with a line for each way of running a cluster that is compared.

mod address_reuse;
mod broadcasts;
mod churn;
mod crash;
mod dead_seeds;
mod fleet;
mod leave;
mod load;
mod member_events;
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

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use actix_memberlist::Config;
pub use broadcasts::{Arrivals, broadcast};
pub use fleet::Fleet;
pub use load::{Load, Rates};
pub use member_events::{Heard, Said, Told};
pub use plot::plot;
pub use policy::Policy;
pub use table::{Figure, Row, json, markdown};

use memberlist_tests::paused;

/// The interval at which progress is printed.
const TELL: Duration = Duration::from_secs(10);

/// How an experiment is run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of nodes. None means the experiment's own.
    pub nodes: Option<usize>,
    /// The only share of lost packets at which `swim` runs. None means its own.
    pub loss: Option<f64>,
    /// The only policy to run. None means all.
    pub policy: Option<Policy>,
    /// The number of runs for each row of the table.
    pub repeats: u64,
    /// The seed of the first run; the next runs have the seeds that follow.
    pub seed: u64,
    /// The number of runs at the same time.
    pub threads: usize,
    /// Settings that differ from those of [`Policy::Ours`], as they stand in a file.
    pub set: Vec<(String, serde_json::Value)>,
}

impl Options {
    /// The settings of a policy, with those of `set` changed.
    ///
    /// # Panics
    /// If [`Options::check`] finds something.
    pub fn config(&self, policy: Policy) -> Config {
        match policy {
            Policy::Ours => self.check().expect("settings that there are"),
            Policy::Memberlist => policy.config(),
        }
    }

    /// The settings of [`Policy::Ours`], with those of `set` changed.
    ///
    /// # Errors
    /// If `set` names no setting, or a value is not valid.
    pub fn check(&self) -> Result<Config, String> {
        let mut data = serde_json::to_value(Policy::Ours.config()).map_err(|error| error.to_string())?;
        for (name, value) in &self.set {
            let known = data.get_mut(name).filter(|_| name != "preset");
            *known.ok_or_else(|| format!("{name} is no setting"))? = value.clone();
        }
        let config: Config = serde_json::from_value(data).map_err(|error| error.to_string())?;
        config.validate().map_err(|error| error.to_string())?;
        Ok(config)
    }

    fn policies(&self) -> impl Iterator<Item = Policy> + use<> {
        let only = self.policy;
        Policy::ALL.into_iter().filter(move |policy| only.is_none_or(|only| only == *policy))
    }

    /// A row for each case and each policy.
    fn rows<C: Copy>(&self, cases: impl IntoIterator<Item = C>, row: impl Fn(C, Policy) -> Row) -> Vec<Row> {
        let pairs = cases.into_iter().flat_map(|case| self.policies().map(move |policy| (case, policy)));
        pairs.map(|(case, policy)| row(case, policy)).collect()
    }

    /// The seeds of the runs for each row.
    fn seeds(&self) -> impl Iterator<Item = u64> + use<> {
        let first = self.seed;
        (0..self.repeats).map(move |repeat| first + repeat)
    }

    /// The results of one run for each seed, in virtual time.
    fn runs<T: Send>(&self, run: impl AsyncFn(u64) -> T + Sync) -> Vec<T> {
        self.each(self.seeds(), |seed| paused(run(seed)))
    }

    /// The results of all `runs`, in their order, from as many threads as the options say. A run is
    /// described by its seed, or by more where seeds are not unique. If the runs take long, the
    /// number of those that are done is printed now and then.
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
                        let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
                        seen.0.push((at, one));
                        if seen.1.elapsed() > TELL && seen.0.len() < runs.len() {
                            seen.1 = Instant::now();
                            eprintln!("{} of {} runs", seen.0.len(), runs.len());
                        }
                    }
                });
            }
        });
        let (mut seen, _) = seen.into_inner().unwrap_or_else(PoisonError::into_inner);
        seen.sort_by_key(|(at, _)| *at);
        seen.into_iter().map(|(_, one)| one).collect()
    }
}

type Run = fn(&Options) -> Vec<Row>;

/// All experiments: name, description, and the function that runs it.
pub const ALL: &[(&str, &str, Run)] = &[
    ("swim", "one of N nodes is gone: who says so when", crash::swim),
    ("scalecube", "one of N nodes says something else of itself: who knows when", crash::scalecube),
    ("lifeguard-threshold", "some of 128 members stop once", slow_members::threshold),
    (
        "lifeguard-interval",
        "some of 128 members stop again and again, for two minutes",
        slow_members::interval,
    ),
    ("starved", "some of 128 members read late, again and again, for two minutes", slow_members::starved),
    ("frozen-hosts", "hosts among 128 stand still for some seconds, kernels included", standstill::frozen),
    (
        "stopped",
        "processes among 128 stand still for some seconds, and their kernels do not",
        standstill::stopped,
    ),
    (
        "rapid-flipflop",
        "one in a hundred hears nothing for 20 s, then all for 20 s, and so on",
        partial_failures::flipflop,
    ),
    (
        "rapid-loss80",
        "one in a hundred loses four in five packets, on their way in or out",
        partial_failures::loss80,
    ),
    ("rapid-bootstrap", "1,000 nodes start at once, ten seconds after the first", rapid::bootstrap),
    ("rapid-crash", "ten of 1,000 crash at once", rapid::crash),
    ("I1", "all of 4,500 nodes are started anew within a minute, without their records", restart::mass),
    ("restart-at-once", "a quarter of 2,000 nodes are started anew in the same moment", restart::at_once),
    ("I2", "one member reaches one other alone", partial_failures::semi_detached),
    ("I3", "halves, or one and the rest, are apart for ten minutes", partial_failures::partition),
    (
        "I4",
        "streams to a member come about and carry nothing; its datagrams are lost one way",
        partial_failures::blackhole,
    ),
    ("I5", "a node of one cluster gets the address of another one's node", address_reuse::address),
    ("I6", "members come and go all the time", churn::come_and_go),
    ("I7", "a node joins 1,000 addresses, at half of which nobody is, or at all but one", dead_seeds::dead),
    ("I8", "a member's network is gone: each send fails", partial_failures::no_network),
    ("I9", "members of a cluster of 3,600 leave, each within five seconds", leave::at_scale),
    ("I10", "programs broadcast while members come and go", churn::broadcasts),
    ("I11", "one or ten in a hundred stand still for a minute", partial_failures::stopped),
    ("scale", "what a calm cluster costs, by its size: processor time and memory", scale::cost),
];

/// Runs an experiment, if there is one of that name.
pub fn run(name: &str, options: &Options) -> Option<Vec<Row>> {
    ALL.iter().find(|(known, ..)| *known == name).map(|(.., run)| run(options))
}
