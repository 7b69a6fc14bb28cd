//! One run: a cluster in virtual time, a schedule of faults, and the rules that are checked.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::network::memory::{MemoryNetwork, Stats};
use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::{Pair, Strikes};
use actix_memberlist::trace::Trace;
use actix_memberlist::{Cluster, Config, JoinError, Key, MemberEvent, Replay};
use actix_rt::Arbiter;
use futures_util::{FutureExt, Stream, StreamExt};
use memberlist_protocol::snapshot::Snapshot;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::forged_packets::Forger;
use super::invariants::{Broken, Rule, Sayings, Told, broken, ensure};
use super::network_faults::{NetworkFaults, calm};
use super::schedule::{Event, Fault, draw};
use memberlist_tests::{addr, paused};

mod apply_faults;
mod calm_checks;
mod periodic_checks;

pub use calm_checks::{DETECTION, SETTLED};

/// The time between two checks.
const STEP: Duration = Duration::from_millis(100);

/// The time within which all faults happen.
pub const HORIZON: Duration = Duration::from_secs(60);

/// The time limit for agreement after the last fault: two rounds of healing, and the longest
/// suspicion that may have begun before.
pub const AGREEMENT: Duration = Duration::from_secs(120);

/// How long a node without a fault may be held for dead because of accusations from the time of a
/// fault: for one probation, and for a second one at nodes that its refutation reaches only after
/// that of the others.
pub const FALSE_ALARM: Duration = Duration::from_secs(75);

/// The most bytes of a node, with what the rules know of it, on average of a cluster; and so many
/// more for each member. That is a third more than was seen where 23 of 62 members sent the others
/// 700 kB a second each.
const MEMORY: (u64, u64) = (768 << 10, 48 << 10);

/// The most bytes that a process keeps for the next run: buffers of the thread, and lines of the log.
const LEFT: i64 = 256 << 10;

/// How long members that are dead or have left are remembered, in runs that forget them.
const RETENTION: Duration = Duration::from_secs(20);

/// The number of seeds.
const SEEDS: usize = 3;

/// How long a restarted node may know no others but such as have just been restarted, too.
const FRESH: Duration = Duration::from_secs(10);

/// The plan of a run: all that is drawn from its seed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plan {
    /// The seed of all chance.
    pub seed: u64,
    /// The number of nodes.
    pub nodes: usize,
    /// Whether members that are gone are forgotten within the run, if nodes know seeds. Nodes
    /// without seeds need their dead members, which are all that they can reconnect to.
    #[serde(default)]
    pub forgets: bool,
    /// The settings of the nodes.
    pub setup: Setup,
    /// The schedule of faults.
    pub events: Vec<Event>,
    /// Whether the events of all nodes are printed.
    #[serde(skip)]
    pub aloud: bool,
}

/// The settings of all nodes of a run. Each of those that change how members are declared dead is
/// off in a quarter of the runs.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "switches, each drawn by itself")]
pub struct Setup {
    own_verdicts: bool,
    early_verdicts: bool,
    count_refusals: bool,
    gossip_at_once: bool,
    measured_timeouts: bool,
    /// Whether the nodes have a key.
    sealed: bool,
    /// Whether the nodes know seeds, which they try again and again. If not, each joins others once.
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

/// The settings of the nodes for a seed, and the generator of all further chance in that run.
fn chance(seed: u64) -> (Setup, Xoshiro256PlusPlus) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed ^ 0x5157);
    (Setup::draw(&mut rng), rng)
}

impl Plan {
    /// The plan of a seed, with `nodes` nodes.
    pub fn of(seed: u64, nodes: usize) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        Self {
            seed,
            nodes,
            forgets: seed.is_multiple_of(3),
            setup: chance(seed).0,
            events: draw(&mut rng, nodes, HORIZON),
            aloud: false,
        }
    }

    /// The command that repeats the run of a seed, from any folder of the repository.
    pub fn replay(seed: u64, nodes: usize) -> String {
        format!("cargo run --release -p memberlist-lab --bin simulate -- run {seed} --nodes {nodes}")
    }
}

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The rule that did not hold, and the time in the run.
    pub broken: Option<(Duration, Broken)>,
    /// The time from the last fault until all agreed.
    pub agreed: Option<Duration>,
    /// The number of events that subscribers received, by kind.
    pub heard: BTreeMap<&'static str, u64>,
    /// The number of membership updates of each kind for members in each state: (state, kind).
    pub met: BTreeMap<Pair, u64>,
    /// How often each fault had an effect.
    pub faults: BTreeMap<&'static str, u64>,
    /// The counters of the network.
    pub network: Stats,
    /// The number of push/pulls that broke off.
    pub torn: u64,
    /// The highest memory of a node, on average of the cluster, and what was left of all nodes in
    /// the end, both in bytes.
    pub memory: (u64, i64),
    /// How often one member declared another one dead although neither had had a fault yet, and for
    /// how long at most.
    pub alarms: (u64, Duration),
}

impl Report {
    /// Notes the memory of the run: `peak` bytes at one time, of which `left` were not given back.
    pub fn weigh(&mut self, nodes: usize, peak: u64, left: i64) {
        self.memory = (peak / nodes.max(1) as u64, left);
        let (each, left) = self.memory;
        let most = MEMORY.0 + MEMORY.1 * nodes as u64;
        if self.broken.is_none() && (each > most || left > LEFT) {
            let how = format!("{each} bytes a node, at most {most}; {left} left, at most {LEFT}");
            self.broken = Some((Duration::ZERO, Broken { rule: Rule::Memory, how }));
        }
    }
}

type Events = Pin<Box<dyn Stream<Item = MemberEvent>>>;

/// A host with a node, or with none while that is down.
struct Host {
    at: SocketAddr,
    cluster: Option<Cluster>,
    /// A node of another cluster at the same address.
    usurper: Option<Cluster>,
    events: Option<Events>,
    told: Told,
    strikes: Strikes,
    store: MemoryStore,
    /// The number of faults that the host has now, and the time at which the last one ended.
    troubles: usize,
    since: Instant,
    starts: u64,
    /// The time of the last start.
    up: Instant,
    left: bool,
    /// The node's incarnation, and since when it has that.
    word: (u32, Instant),
    /// The instances so far, and the incarnation of the last one, if the next one can know it.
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
    sayings: Sayings,
    network_faults: NetworkFaults,
    forger: Forger,
    /// The addresses that nodes without seeds join.
    doors: Vec<String>,
    torn: Rc<Cell<u64>>,
    /// Two hosts that did not agree at the last check. They are compared first at the next one.
    apart: Cell<(usize, usize)>,
    /// Since when a node has held another one for dead without a reason.
    wrongly: BTreeMap<(usize, usize), Instant>,
    report: Report,
    begun: Instant,
}

impl Sim {
    async fn begin(plan: Plan, trace: Option<Trace>) -> Result<Self, Broken> {
        let (_, rng) = chance(plan.seed);
        let network = match &trace {
            Some(trace) => MemoryNetwork::new(plan.seed).with_trace(trace.clone()),
            None => MemoryNetwork::new(plan.seed),
        };
        let (mut config, seeded) = (plan.setup.config(), plan.setup.seeded);
        let key = plan.setup.sealed.then(|| Key::from_bytes(&[7; 32]).expect("it has a length"));
        if seeded && plan.forgets {
            (config.dead_retention, config.left_retention) = (RETENTION, RETENTION);
        }
        let now = Instant::now();
        let hosts = (0..plan.nodes)
            .map(|i| Host {
                at: addr(i),
                cluster: None,
                usurper: None,
                events: None,
                told: Told::default(),
                strikes: Strikes::default(),
                store: MemoryStore::new(),
                troubles: 0,
                since: now,
                starts: 0,
                up: Instant::now(),
                left: false,
                word: (0, now),
                runs: Vec::new(),
                last: None,
            })
            .collect();
        let (sayings, torn, wrongly, report) = Default::default();
        network.set_default(calm());
        let mut this = Self {
            network_faults: NetworkFaults::new(plan.nodes),
            forger: Forger::new(&config, key.as_ref()),
            apart: Cell::default(),
            plan,
            rng,
            network,
            trace,
            config,
            key,
            hosts,
            sayings,
            doors: Self::seeds(),
            torn,
            wrongly,
            report,
            begun: now,
        };
        let deadline = Instant::now() + Duration::from_secs(60);
        let door = if seeded { None } else { Some(this.door().await) };
        for i in 0..this.hosts.len() {
            this.start(i).await?;
        }
        if let Some(door) = door {
            while door.view().alive_count() <= this.hosts.len() && Instant::now() < deadline {
                sleep(STEP).await;
            }
            drop(door.leave(Duration::from_secs(2)).await);
            door.shutdown().await;
            this.doors = Self::seeds();
        }
        while !this.agree() {
            ensure!(Instant::now() <= deadline, Agreement, "they do not even find each other");
            sleep(STEP).await;
        }
        this.begun = Instant::now();
        Ok(this)
    }

    fn seeds() -> Vec<String> {
        (0..SEEDS).map(|i| addr(i).to_string()).collect()
    }

    /// A node that the others join, and that leaves before the first fault. Then no side of a
    /// partition misses a seed, and can find the other side only by reconnecting to dead members.
    async fn door(&mut self) -> Cluster {
        let i = self.hosts.len();
        self.doors = vec![addr(i).to_string()];
        let door = self.builder(i, "door", self.plan.seed ^ 0xd002).label("shop");
        door.start().await.expect("a node starts")
    }

    fn builder(&self, i: usize, name: &str, seed: u64) -> actix_memberlist::ClusterBuilder {
        let builder = Cluster::builder(name)
            .config(self.config.clone())
            .bind(self.hosts.get(i).map_or(addr(i), |host| host.at))
            .network(self.network.clone())
            .arbiter(Arbiter::current())
            .without_watchdog()
            .seed(seed);
        match &self.key {
            Some(key) => builder.key(key.clone()),
            None => builder.plaintext(),
        }
    }

    /// Starts node `i`, as an init system would: with its seeds, or with one call to join others.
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
        let node = node.start().await.expect("a node starts");
        let newcomers = self.newcomers();
        let (host, local) = (&mut self.hosts[i], node.view().local().clone());
        ensure!(!host.runs.contains(&local.id.run()), Runs, "{} is started again, and the same", local.id);
        host.runs.push(local.id.run());
        if let Some(last) = host.last.take().filter(|last| local.incarnation <= *last) {
            return broken!(Runs, "{} was {last} and starts as {}", local.id, local.incarnation);
        }
        host.events = Some(Box::pin(node.events(Replay::Snapshot)));
        host.told = std::mem::take(&mut host.told).of_another_run();
        if !self.plan.setup.seeded {
            let least = if host.starts > 1 { newcomers.max(SEEDS) + 1 } else { 0 };
            spawn(join_once(node.clone(), self.doors.clone(), least));
        }
        host.cluster = Some(node);
        host.left = false;
        Ok(())
    }

    /// The number of nodes that have just been restarted, or are down.
    fn newcomers(&self) -> usize {
        let anew = |host: &Host| host.starts > 1 && host.up.elapsed() < FRESH;
        let new = |host: &&Host| host.cluster.is_none() || host.left || anew(host);
        // If all have been restarted, each waits for all.
        self.hosts.iter().filter(new).count().min(self.hosts.len() - 1)
    }

    async fn stop(&mut self, i: usize) -> Result<(), Broken> {
        // A process that stands still would never end.
        self.network.go_on(self.hosts[i].at);
        let aloud = self.aloud();
        let Self { hosts, sayings, report, .. } = self;
        let host = &mut hosts[i];
        // The events until its last moment count.
        let mut heard = host.listen(sayings, aloud);
        if let Some(node) = host.cluster.take() {
            host.last = Some(node.view().local().incarnation);
            for (pair, n) in host.strikes.met() {
                *report.met.entry(pair).or_default() += n;
            }
            node.shutdown().await;
            heard = heard.and(host.listen(sayings, aloud));
            // It may have accused a member with its last packet, and ended before it sent the event.
            let view = node.view();
            view.all().for_each(|member| sayings.suspect(Some(view.local().id.shared_name()), member));
        }
        host.events = None;
        heard
    }

    /// Kills node `i`, which has no time to write its last record. If `silent`, its host is gone as
    /// well.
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

    /// The time at which printed times begin, if events are printed.
    fn aloud(&self) -> Option<Instant> {
        self.plan.aloud.then_some(self.begun)
    }

    /// Goes through the schedule of faults, and checks the rules.
    async fn tell(&mut self) -> Result<(), Broken> {
        let events = self.plan.events.clone();
        let end = events.iter().map(Event::end).max().unwrap_or_default();
        let [mut over, mut met] = [(); 2].map(|()| vec![false; events.len()]);
        // The network's counters at the beginning of each fault, and whether it had a node to act on.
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
                    Some((before, befell)) if !over[n] && event.end() <= now => {
                        over[n] = true;
                        if *befell && self.has_struck(event, before) {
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
                // Timers that are late go off, and what has waited is read.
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

    /// Lets time pass, and checks the rules, until `done` or for `limit`. Returns whether it is done.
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
    /// Takes the events that the node has sent to its subscriber.
    fn listen(&mut self, sayings: &mut Sayings, aloud: Option<Instant>) -> Result<(), Broken> {
        let Some(events) = &mut self.events else { return Ok(()) };
        loop {
            match events.next().now_or_never() {
                Some(Some(event)) => {
                    if let Some(begun) = aloud {
                        println!("{:>9.3} {}", begun.elapsed().as_secs_f64(), self.told.line(&event));
                    }
                    self.told.hear(&event, sayings)?;
                }
                Some(None) => return self.subscribe_anew(),
                None => return Ok(()),
            }
        }
    }

    /// Subscribes again after the events have ended: with their node, or because an actor has
    /// panicked at the subscription.
    fn subscribe_anew(&mut self) -> Result<(), Broken> {
        self.events = None;
        let Some(node) = &self.cluster else { return Ok(()) };
        if !self.strikes.hits().contains_key(&("Delegates", "subscribe")) {
            return broken!(Events, "{} runs, and tells nothing more", node.view().local().id);
        }
        self.events = Some(Box::pin(node.events(Replay::Snapshot)));
        self.told = std::mem::take(&mut self.told).of_another_run();
        Ok(())
    }
}

/// Joins others as a script does at the start of a machine: again and again until there are `least`
/// members. Else some nodes that were restarted together, seeds among them, and reach nobody else,
/// would take themselves for the cluster.
async fn join_once(node: Cluster, doors: Vec<String>, least: usize) {
    let seeds: Vec<_> = doors.iter().map(|seed| &**seed).collect();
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

/// Runs a plan to its end, or until a rule is broken.
pub fn run(plan: &Plan) -> Report {
    run_with(plan, None, || ()).0
}

/// Runs a plan, and returns the hash of its trace: each datagram, each piece of a stream, each event.
pub fn hash(plan: &Plan) -> (Report, u64) {
    let trace = Trace::new();
    run_with(plan, Some(trace.clone()), || trace.hash())
}

/// Runs a plan, and returns the lines of its trace.
pub fn trace(plan: &Plan) -> (Report, Vec<String>) {
    let trace = Trace::keeping(usize::MAX);
    run_with(plan, Some(trace.clone()), || trace.lines())
}

/// Runs a plan, and calls `seen` when all nodes have stopped. Streams that are still open are
/// closed only after that, when time is not virtual any more.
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
        for i in 0..sim.hosts.len() {
            let _ = sim.stop(i).await;
            if let Some(usurper) = sim.hosts[i].usurper.take() {
                usurper.shutdown().await;
            }
        }
        (sim.report, seen())
    })
}
