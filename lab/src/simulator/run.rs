//! Runs a cluster through a fault schedule in virtual time and checks the invariants.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::discover::JoinError;
use actix_memberlist::network::memory::{MemoryNetwork, Sidecar, Stats};
use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::trace::Trace;
use actix_memberlist::testing::{Pair, Strikes};
use actix_memberlist::{Cluster, Config, Key, MemberEvent, Replay};
use actix_rt::Arbiter;
use futures_util::{FutureExt, Stream, StreamExt};
use memberlist_protocol::snapshot::Snapshot;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use memberlist_tests::{addr, paused};

use super::forged_packets::Forger;
use super::invariants::{Broken, EventLog, Observations, Rule, broken, ensure};
use super::middleboxes::{self, Topology};
use super::network_faults::{NetworkFaults, calm};
use super::schedule::{Event, Fault, draw};

mod apply_faults;
mod calm_checks;
mod periodic_checks;

pub use calm_checks::{DETECTION, SETTLED};

/// The time between two checks.
const STEP: Duration = Duration::from_millis(100);

/// The time within which all faults happen.
pub const HORIZON: Duration = Duration::from_secs(60);

/// Timeout for convergence after the last fault. It covers two rounds of partition healing and the longest
/// pending suspicion.
pub const AGREEMENT: Duration = Duration::from_secs(120);

/// How long a healthy node may be considered dead because of suspicions raised during a fault. It covers one
/// flap damping period, and a second period at nodes that receive the refutation late.
pub const FALSE_ALARM: Duration = Duration::from_secs(75);

/// Mean memory limit per node, including checker state, in bytes: a base plus an amount per member. This is a
/// third above the peak measured when 23 of 62 members each sent 700 kB/s to their peers.
const MEMORY: (u64, u64) = (768 << 10, 48 << 10);

/// Maximum bytes retained after a run, for thread-local buffers and log lines.
const MAX_RETAINED_BYTES: i64 = 256 << 10;

/// Retention of dead and departed members in runs that set `Plan::forgets`.
const RETENTION: Duration = Duration::from_secs(20);

/// Number of seed nodes.
const SEEDS: usize = 3;

/// How long a restarted node counts as new. During this time it may know only other new nodes.
const FRESH: Duration = Duration::from_secs(10);

/// The settings and fault schedule of a run, generated from its seed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plan {
    /// The seed for all randomness.
    pub seed: u64,
    /// The number of nodes.
    pub nodes: usize,
    /// Whether dead and departed members are reaped during the run. Applies only if nodes have seeds, because
    /// nodes without seeds can reconnect only through dead members.
    #[serde(default)]
    pub forgets: bool,
    /// The settings of the nodes.
    pub setup: Setup,
    /// The kind of network.
    #[serde(default)]
    pub topology: Topology,
    /// The schedule of faults.
    pub events: Vec<Event>,
    /// Whether the events of all nodes are printed.
    #[serde(skip)]
    pub aloud: bool,
}

/// The settings shared by all nodes of a run. Each failure detection option is off in a quarter of the runs.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "independently randomized switches")]
pub struct Setup {
    own_verdicts: bool,
    early_verdicts: bool,
    count_refusals: bool,
    gossip_at_once: bool,
    measured_timeouts: bool,
    /// Whether traffic is encrypted.
    sealed: bool,
    /// Whether nodes have seeds, which they retry continuously. Otherwise each node joins once at startup.
    seeded: bool,
}

impl Setup {
    fn draw(rng: &mut Xoshiro256PlusPlus) -> Self {
        let mut on = || rng.random_range(0..4) > 0;
        Self {
            own_verdicts: on(),
            early_verdicts: on(),
            count_refusals: on(),
            gossip_at_once: on(),
            measured_timeouts: on(),
            sealed: rng.random(),
            seeded: rng.random(),
        }
    }

    fn config(&self) -> Config {
        Config {
            link_window: Duration::from_secs(10),
            own_verdicts: self.own_verdicts,
            early_verdicts: self.early_verdicts,
            count_refusals: self.count_refusals,
            gossip_at_once: self.gossip_at_once,
            measured_timeouts: self.measured_timeouts,
            ..Config::lan()
        }
    }
}

/// Returns the node settings for a seed, and the random number generator for the rest of the run.
fn setup_and_rng(seed: u64) -> (Setup, Xoshiro256PlusPlus) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed ^ 0x5157);
    (Setup::draw(&mut rng), rng)
}

impl Plan {
    /// Generates the plan for a seed and cluster size.
    pub fn of(seed: u64, nodes: usize) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut events = draw(&mut rng, nodes, HORIZON);
        let topology = middleboxes::draw(seed, nodes, HORIZON, &mut events);
        Self {
            seed,
            nodes,
            forgets: seed.is_multiple_of(3),
            setup: setup_and_rng(seed).0,
            topology,
            events,
            aloud: false,
        }
    }

    /// Returns the command that replays a seed from any directory of the repository.
    pub fn replay(seed: u64, nodes: usize) -> String {
        format!("cargo run --release -p memberlist-lab --bin simulate -- run {seed} --nodes {nodes}")
    }
}

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The invariant violation, if any, and when it occurred.
    pub broken: Option<(Duration, Broken)>,
    /// Time from the end of the last fault until convergence.
    pub agreed: Option<Duration>,
    /// The number of events that subscribers received, by kind.
    pub heard: BTreeMap<&'static str, u64>,
    /// The number of membership updates of each kind for members in each state: (state, kind).
    pub met: BTreeMap<Pair, u64>,
    /// How often each fault had an effect.
    pub faults: BTreeMap<&'static str, u64>,
    /// The counters of the network.
    pub network: Stats,
    /// Whether all nodes were in TCP-only mode, in which datagram faults have no effect.
    pub is_tcp_only: bool,
    /// The number of interrupted push/pulls.
    pub torn: u64,
    /// Peak memory per node and total memory retained after the run, in bytes.
    pub memory: (u64, i64),
    /// Number and longest duration of false positives between nodes that had had no fault.
    pub alarms: (u64, Duration),
}

impl Report {
    /// Records and checks the run's memory use. `peak` is the peak allocation and `left` is the amount never
    /// freed, in bytes.
    pub fn weigh(&mut self, nodes: usize, peak: u64, left: i64) {
        self.memory = (peak / nodes.max(1) as u64, left);
        let (each, left) = self.memory;
        let most = MEMORY.0 + MEMORY.1 * nodes as u64;
        if self.broken.is_none() && (each > most || left > MAX_RETAINED_BYTES) {
            let how = format!(
                "{each} bytes per node (max {most}); {left} bytes retained (max {MAX_RETAINED_BYTES})"
            );
            self.broken = Some((Duration::ZERO, Broken { rule: Rule::Memory, how }));
        }
    }
}

type Events = Pin<Box<dyn Stream<Item = MemberEvent>>>;

/// A simulated host, which runs at most one node.
struct Host {
    at: SocketAddr,
    cluster: Option<Cluster>,
    /// A node of another cluster at the same address.
    foreign_node: Option<Cluster>,
    events: Option<Events>,
    told: EventLog,
    strikes: Strikes,
    store: MemoryStore,
    /// Number of active faults. `since` is the time at which the last fault ended.
    active_faults: usize,
    since: Instant,
    starts: u64,
    /// The time of the last start.
    up: Instant,
    left: bool,
    /// The node's incarnation and the time at which it last changed.
    word: (u32, Instant),
    /// IDs of all instances so far. `last` is the previous incarnation, if the next instance can recover it.
    runs: Vec<u64>,
    last: Option<u32>,
}

struct Sim {
    plan: Plan,
    rng: Xoshiro256PlusPlus,
    network: MemoryNetwork,
    trace: Option<Trace>,
    config: Config,
    key: Option<Key>,
    hosts: Vec<Host>,
    observations: Observations,
    network_faults: NetworkFaults,
    forger: Forger,
    /// The addresses that nodes without seeds join.
    join_addrs: Vec<String>,
    torn: Rc<Cell<u64>>,
    /// The pair of hosts that disagreed at the last check. The next check compares them first.
    apart: Cell<(usize, usize)>,
    /// Start time of each ongoing false positive, keyed by (observer, member).
    wrongly: BTreeMap<(usize, usize), Instant>,
    report: Report,
    begun: Instant,
}

impl Sim {
    async fn begin(plan: Plan, trace: Option<Trace>) -> Result<Self, Broken> {
        let (_, rng) = setup_and_rng(plan.seed);
        let network = match &trace {
            Some(trace) => MemoryNetwork::new(plan.seed).with_trace(trace.clone()),
            None => MemoryNetwork::new(plan.seed),
        };
        let (mut config, seeded) = (plan.setup.config(), plan.setup.seeded);
        let key = plan.setup.sealed.then(|| Key::from_bytes(&[7; 32]).expect("key length should be valid"));
        if seeded && plan.forgets {
            (config.dead_retention, config.left_retention) = (RETENTION, RETENTION);
        }
        let now = Instant::now();
        let hosts = (0..plan.nodes)
            .map(|i| Host {
                at: addr(i),
                cluster: None,
                foreign_node: None,
                events: None,
                told: EventLog::default(),
                strikes: Strikes::default(),
                store: MemoryStore::new(),
                active_faults: 0,
                since: now,
                starts: 0,
                up: Instant::now(),
                left: false,
                word: (0, now),
                runs: Vec::new(),
                last: None,
            })
            .collect();
        let (observations, torn, wrongly, report) = Default::default();
        network.set_default(calm());
        if plan.topology.mesh {
            (0..plan.nodes).for_each(|i| network.set_sidecar(addr(i), Some(Sidecar::Running)));
        }
        let mut this = Self {
            network_faults: NetworkFaults::new(plan.nodes, plan.topology.mesh),
            forger: Forger::new(&config, key.as_ref()),
            apart: Cell::default(),
            plan,
            rng,
            network,
            trace,
            config,
            key,
            hosts,
            observations,
            join_addrs: Self::seeds(),
            torn,
            wrongly,
            report,
            begun: now,
        };
        let deadline = Instant::now() + Duration::from_secs(60);
        let bootstrap_node = if seeded { None } else { Some(this.bootstrap_node().await) };
        for i in 0..this.hosts.len() {
            this.start(i).await?;
        }
        if let Some(bootstrap_node) = bootstrap_node {
            while bootstrap_node.view().alive_count() <= this.hosts.len() && Instant::now() < deadline {
                sleep(STEP).await;
            }
            drop(bootstrap_node.leave(Duration::from_secs(2)).await);
            bootstrap_node.shutdown().await;
            this.join_addrs = Self::seeds();
        }
        while !this.agree() {
            ensure!(Instant::now() <= deadline, Agreement, "the cluster did not converge at startup");
            sleep(STEP).await;
        }
        this.begun = Instant::now();
        Ok(this)
    }

    fn seeds() -> Vec<String> {
        (0..SEEDS).map(|i| addr(i).to_string()).collect()
    }

    /// Starts a temporary node that the cluster joins through and that leaves before the first fault. Without
    /// a seed, a partition can heal only through reconnection to dead members.
    async fn bootstrap_node(&mut self) -> Cluster {
        let i = self.hosts.len();
        self.join_addrs = vec![addr(i).to_string()];
        let bootstrap_node = self.builder(i, "door", self.plan.seed ^ 0xd002).label("shop");
        bootstrap_node.start().await.expect("node should start")
    }

    fn builder(&self, i: usize, name: &str, seed: u64) -> actix_memberlist::ClusterBuilder {
        let builder = Cluster::builder(name)
            .config(self.config.clone())
            .bind_addr(self.hosts.get(i).map_or(addr(i), |host| host.at))
            .network(self.network.clone())
            .arbiter(Arbiter::current())
            .tcp_only(i < self.plan.topology.tcp_only_nodes)
            .without_watchdog()
            .rng_seed(seed);
        match &self.key {
            Some(key) => builder.key(key.clone()),
            None => builder.plaintext(),
        }
    }

    /// Starts node `i` as an init system would, either with seeds or with an explicit join.
    async fn start(&mut self, i: usize) -> Result<(), Broken> {
        let host = &mut self.hosts[i];
        host.starts += 1;
        host.up = Instant::now();
        host.strikes = Strikes::default();
        let seed = self.plan.seed.wrapping_mul(1_000_000) + (i as u64) * 1000 + host.starts;
        let host = &self.hosts[i];
        let mut node = self
            .builder(i, &format!("n{i:03}"), seed)
            .label("shop")
            .seeds(if self.plan.setup.seeded { Self::seeds() } else { Vec::new() })
            .memory_store(&host.store)
            .strikes(host.strikes.clone());
        if let Some(trace) = &self.trace {
            node = node.trace(trace.clone());
        }
        self.network.plug_in(host.at);
        let node = node.start().await.expect("node should start");
        let newcomers = self.newcomers();
        let (host, local) = (&mut self.hosts[i], node.view().local().clone());
        ensure!(
            !host.runs.contains(&local.id.run()),
            Runs,
            "{} reused its instance ID after a restart",
            local.id
        );
        host.runs.push(local.id.run());
        if let Some(last) = host.last.take().filter(|last| local.incarnation <= *last) {
            return broken!(
                Runs,
                "{} had incarnation {last} and restarted with {}",
                local.id,
                local.incarnation
            );
        }
        host.events = Some(Box::pin(node.events(Replay::Snapshot)));
        host.told = std::mem::take(&mut host.told).for_next_instance();
        if !self.plan.setup.seeded {
            let least = if host.starts > 1 { newcomers.max(SEEDS) + 1 } else { 0 };
            spawn(join_once(node.clone(), self.join_addrs.clone(), least));
        }
        host.cluster = Some(node);
        host.left = false;
        Ok(())
    }

    /// Returns the number of nodes that are down or recently restarted.
    fn newcomers(&self) -> usize {
        let anew = |host: &Host| host.starts > 1 && host.up.elapsed() < FRESH;
        let new = |host: &&Host| host.cluster.is_none() || host.left || anew(host);
        // If all nodes restarted, each waits for the whole cluster.
        self.hosts.iter().filter(new).count().min(self.hosts.len() - 1)
    }

    async fn stop(&mut self, i: usize) -> Result<(), Broken> {
        // Resume the process first, because a paused process cannot shut down.
        self.network.continue_process(self.hosts[i].at);
        let aloud = self.aloud();
        let Self { hosts, observations, report, .. } = self;
        let host = &mut hosts[i];
        // Check all events up to the shutdown.
        let mut heard = host.listen(observations, aloud);
        if let Some(node) = host.cluster.take() {
            host.last = Some(node.view().local().incarnation);
            for (pair, n) in host.strikes.met() {
                *report.met.entry(pair).or_default() += n;
            }
            node.shutdown().await;
            heard = heard.and(host.listen(observations, aloud));
            // The node may have sent a suspicion in its last packet and stopped before emitting the event.
            let view = node.view();
            view.all().for_each(|member| observations.suspect(Some(view.local().id.shared_name()), member));
        }
        host.events = None;
        heard
    }

    /// Kills node `i` before it can update its rejoin file. If `silent` is set, also unplugs the host.
    async fn kill(&mut self, i: usize, silent: bool) -> Result<(), Broken> {
        let host = &self.hosts[i];
        if silent {
            self.network.unplug(host.at);
        }
        host.store.fail(Some(io::ErrorKind::BrokenPipe));
        let stopped = self.stop(i).await;
        let host = &mut self.hosts[i];
        host.store.fail(None);
        let record = host.store.record().and_then(|record| Snapshot::decode(&record).ok());
        host.last = record.map(|record| record.incarnation);
        stopped
    }

    /// Returns the origin for printed timestamps, or `None` if events are not printed.
    fn aloud(&self) -> Option<Instant> {
        self.plan.aloud.then_some(self.begun)
    }

    /// Executes the fault schedule and checks the invariants.
    async fn tell(&mut self) -> Result<(), Broken> {
        let events = self.plan.events.clone();
        let end = events.iter().map(Event::end).max().unwrap_or_default();
        let [mut over, mut met] = [(); 2].map(|()| vec![false; events.len()]);
        // For each started fault: the network counters at its start, and whether it affected a node.
        let mut begun = vec![None; events.len()];
        let mut step = 0;
        loop {
            let now = self.begun.elapsed();
            self.set_network_faults();
            for (n, event) in events.iter().enumerate() {
                if begun[n].is_none() && event.at <= now {
                    begun[n] = Some((self.network.stats(), self.begins(event).await?));
                }
            }
            for (n, event) in events.iter().enumerate() {
                match &begun[n] {
                    Some((before, had_target)) if !over[n] && event.end() <= now => {
                        over[n] = true;
                        if *had_target && self.had_effect(event, before) {
                            *self.report.faults.entry(event.fault.name()).or_default() += 1;
                        }
                        self.ends(event).await?;
                    }
                    Some(_) if !over[n] => self.goes_on(event, step),
                    _ => {}
                }
                if let Fault::LeaveApart(cut) = event.fault
                    && event.at + cut <= now
                    && !std::mem::replace(&mut met[n], true)
                {
                    self.meet(event);
                }
            }
            if std::mem::take(&mut self.network_faults.goes_on) {
                // Let overdue timers fire and buffered input be read.
                sleep(Duration::from_millis(1)).await;
            }
            self.check(step)?;
            if now > end && over.iter().all(|over| *over) {
                break;
            }
            step += 1;
            sleep(STEP).await;
        }
        let calm = Instant::now();
        while !self.agree() {
            ensure!(calm.elapsed() <= AGREEMENT, Agreement, "{}", self.disagreements());
            step += 1;
            sleep(STEP).await;
            self.check(step)?;
        }
        self.report.agreed = Some(calm.elapsed());
        self.quiet(step).await
    }

    /// Advances time and checks the invariants until `done` returns true or `limit` elapses. Returns false on
    /// timeout.
    async fn watch(
        &mut self,
        step: &mut u64,
        limit: Duration,
        mut done: impl FnMut(&mut Self) -> Result<bool, Broken>,
    ) -> Result<bool, Broken> {
        let begun = Instant::now();
        while begun.elapsed() < limit {
            *step += 1;
            sleep(STEP).await;
            self.check(*step)?;
            if done(self)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Host {
    /// Drains and checks the node's pending events.
    fn listen(&mut self, observations: &mut Observations, aloud: Option<Instant>) -> Result<(), Broken> {
        let Some(events) = &mut self.events else { return Ok(()) };
        loop {
            match events.next().now_or_never() {
                Some(Some(event)) => {
                    if let Some(begun) = aloud {
                        println!("{:>9.3} {}", begun.elapsed().as_secs_f64(), self.told.line(&event));
                    }
                    self.told.hear(&event, observations)?;
                }
                Some(None) => return self.resubscribe(),
                None => return Ok(()),
            }
        }
    }

    /// Resubscribes after the event stream ends. The stream may end only because the node stopped or an actor
    /// panicked while handling the subscription.
    fn resubscribe(&mut self) -> Result<(), Broken> {
        self.events = None;
        let Some(node) = &self.cluster else { return Ok(()) };
        if !self.strikes.hits().contains_key(&("Delegates", "subscribe")) {
            return broken!(
                Events,
                "the event stream of {} ended while the node was running",
                node.view().local().id
            );
        }
        self.events = Some(Box::pin(node.events(Replay::Snapshot)));
        self.told = std::mem::take(&mut self.told).for_next_instance();
        Ok(())
    }
}

/// Retries the join until the node sees `least` members, as a boot script would. Otherwise an isolated group
/// of restarted nodes that includes seeds would form its own cluster.
async fn join_once(node: Cluster, join_addrs: Vec<String>, least: usize) {
    let seeds: Vec<_> = join_addrs.iter().map(|seed| &**seed).collect();
    loop {
        match node.join(&seeds).await {
            Ok(_) if node.view().alive_count() >= least => return,
            Err(JoinError::Stopped) => return,
            Ok(_) | Err(_) => sleep(Duration::from_secs(1)).await,
        }
    }
}

#[allow(clippy::disallowed_methods)]
fn spawn(task: impl Future<Output = ()> + 'static) {
    actix_rt::spawn(task);
}

/// Runs a plan to completion or until an invariant is violated.
pub fn run(plan: &Plan) -> Report {
    run_with(plan, None, || ()).0
}

/// Runs a plan and returns the hash of its trace, which covers every datagram, stream chunk and event.
pub fn hash(plan: &Plan) -> (Report, u64) {
    let trace = Trace::new();
    run_with(plan, Some(trace.clone()), || trace.hash())
}

/// Runs a plan, and returns the lines of its trace.
pub fn trace(plan: &Plan) -> (Report, Vec<String>) {
    let trace = Trace::keeping(usize::MAX);
    run_with(plan, Some(trace.clone()), || trace.lines())
}

/// Runs a plan and calls `seen` once all nodes have stopped. Open streams are closed only afterwards, outside
/// virtual time.
fn run_with<T>(plan: &Plan, trace: Option<Trace>, seen: impl FnOnce() -> T) -> (Report, T) {
    let plan = plan.clone();
    paused(async move {
        let mut sim = match Sim::begin(plan, trace).await {
            Ok(sim) => sim,
            Err(how) => {
                return (Report { broken: Some((Duration::ZERO, how)), ..Report::default() }, seen());
            }
        };
        if let Err(how) = sim.tell().await {
            sim.report.broken = Some((sim.begun.elapsed(), how));
        }
        for host in &sim.hosts {
            for (kind, n) in &host.told.heard {
                *sim.report.heard.entry(kind).or_default() += n;
            }
        }
        (sim.report.network, sim.report.torn) = (sim.network.stats(), sim.torn.get());
        sim.report.is_tcp_only = sim.plan.topology.tcp_only_nodes >= sim.plan.nodes;
        for i in 0..sim.hosts.len() {
            let _ = sim.stop(i).await;
            if let Some(foreign_node) = sim.hosts[i].foreign_node.take() {
                foreign_node.shutdown().await;
            }
        }
        (sim.report, seen())
    })
}
