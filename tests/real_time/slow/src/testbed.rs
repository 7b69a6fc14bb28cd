//! A cluster on a particular kind of network, into which faults are injected. Both the `detection` benchmark
//! and the failure detection tests use it.

mod faults;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use memberlist_tests::process::Process;
use memberlist_tests::secs;
use rand::rngs::{SysRng, Xoshiro256PlusPlus};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::host_cluster::{Cluster, agent_with_seeds, serf};
use crate::netns::Network;

pub use faults::{Disturbance, Event, Outcome};

/// Timeout for all agents to start and form a cluster.
const STARTUP_TIMEOUT: Duration = secs(120);

/// The probe interval of the `lan` preset. Agents start, and faults occur, at a random phase of this interval.
const PROBE_INTERVAL: Duration = secs(1);

/// The largest cluster in which an agent joins through all members. Without UDP, Serf would otherwise learn of
/// the remaining members only from its periodic state exchange.
const MAX_SEEDS: usize = 10;

/// The encryption key, for [`Setup::uses_key`].
const KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";

/// The kind of network, and how the agents are configured for it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum NetworkKind {
    /// Nothing is blocked.
    Plain,
    /// UDP is blocked, and the agents run with `--tcp-only`.
    TcpOnly,
    /// UDP is blocked, and the agents have default settings.
    NoUdp,
    /// All TCP passes through a [proxy](crate::proxy) on each host. UDP bypasses the proxies.
    Proxy,
    /// Both [`Self::Proxy`] and [`Self::TcpOnly`].
    ProxyTcpOnly,
}

impl NetworkKind {
    /// Returns whether each host runs a proxy.
    pub fn has_proxies(self) -> bool {
        matches!(self, Self::Proxy | Self::ProxyTcpOnly)
    }

    /// Returns whether the agents run with `--tcp-only`.
    pub fn is_tcp_only(self) -> bool {
        matches!(self, Self::TcpOnly | Self::ProxyTcpOnly)
    }
}

/// The program that runs on a host.
#[derive(Clone, Debug, PartialEq)]
pub enum Program {
    /// A build of the `agent` example.
    Agent(PathBuf),
    /// Serf's agent with its default LAN settings.
    Serf,
}

/// The description of a testbed.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The number of members.
    pub members: usize,
    /// The number of additional hosts, for [`Testbed::replace_missing_members`].
    pub spare_hosts: usize,
    /// The kind of network.
    pub network: NetworkKind,
    /// Whether the agents use IPv6. The proxies support only IPv4.
    pub ipv6: bool,
    /// The percentage of its packets that each host loses.
    pub loss: usize,
    /// The program on each host.
    pub program: Program,
    /// An older build of the `agent` example, which runs with default settings on the even-numbered hosts. A
    /// TCP-only network then allows UDP, because older agents need it.
    pub older_agent: Option<PathBuf>,
    /// Whether the `agent` example encrypts. Behind a proxy, a node needs a key to identify the member that
    /// opened a connection.
    pub uses_key: bool,
    /// The agents' configuration file.
    pub config: Option<PathBuf>,
    /// The `detection` binary, which contains the proxy.
    pub proxy: PathBuf,
    /// Whether the proxies reset idle connections.
    pub proxies_reset_idle: bool,
}

impl Setup {
    /// Returns the setup of a cluster with default settings, on an IPv4 network without loss. The agents use
    /// a key only behind proxies.
    pub fn new(members: usize, network: NetworkKind, program: Program, proxy: PathBuf) -> Self {
        Self {
            members,
            spare_hosts: 0,
            network,
            ipv6: false,
            loss: 0,
            program,
            older_agent: None,
            uses_key: network.has_proxies(),
            config: None,
            proxy,
            proxies_reset_idle: false,
        }
    }

    /// Returns the older agent, if the host runs it.
    pub fn older_agent_on(&self, host: usize) -> Option<&PathBuf> {
        if host.is_multiple_of(2) { self.older_agent.as_ref() } else { None }
    }

    fn build_network(&self, name: &str) -> Network {
        let mut network = Network::build(name, self.members + self.spare_hosts);
        network.run("neighbours");
        if self.ipv6 {
            network.use_ipv6();
        }

        let are_all_agents_tcp_only = self.network.is_tcp_only() && self.older_agent.is_none();
        if self.network == NetworkKind::NoUdp || are_all_agents_tcp_only {
            network.run("no-udp");
        }

        for host in 1..=network.hosts {
            if self.loss > 0 {
                network.run(&format!("lossy {host} {}", self.loss));
            }
            if self.network.has_proxies() {
                network.run(&format!("redirect {host}"));
            }
        }
        network
    }

    fn command(&self, network: &Network, host: usize, seeds: &[usize]) -> Command {
        let Program::Agent(program) = &self.program else { return serf(network, host, seeds) };
        let older = self.older_agent_on(host);
        let mut command = agent_with_seeds(network, host, older.unwrap_or(program), seeds);
        if self.uses_key {
            command.args(["--key", KEY]);
        }
        if self.network.is_tcp_only() && older.is_none() {
            command.arg("--tcp-only");
        }
        if let Some(config) = &self.config {
            command.arg("--config").arg(config);
        }
        command
    }

    /// Returns how long a cluster needs after a join to spread the update and open its connections. Without
    /// UDP, the agents must also fall back to TCP.
    fn settle_time(&self) -> Duration {
        if self.network == NetworkKind::NoUdp { secs(6) } else { secs(3) }
    }
}

/// A proxy process that does not listen yet.
struct PreparedProxy {
    process: Process,
    is_ready: mpsc::Receiver<()>,
}

impl PreparedProxy {
    fn listen(mut self) -> Process {
        writeln!(self.process.input()).expect("the proxy should run");
        self.is_ready.recv_timeout(STARTUP_TIMEOUT).expect("the proxy should listen");
        self.process
    }
}

/// A running cluster with its network and proxies.
pub struct Testbed {
    // The proxies are dropped before their hosts.
    proxies: BTreeMap<usize, Process>,
    /// The agents and their hosts.
    pub cluster: Cluster,
    setup: Setup,
    /// The highest-numbered host that the current cluster has used.
    last_host: usize,
    /// The history position up to which events belong to an earlier [`Outcome`].
    reported: usize,
    /// The `tests/support/scripts/netns` commands that undo the permanent faults.
    repairs: Vec<String>,
    /// The number of idle connections that the proxies have reset.
    idle_resets: Arc<AtomicU64>,
    rng: Xoshiro256PlusPlus,
}

impl Testbed {
    /// Builds the network, starts the agents, and waits until the cluster has settled.
    pub fn start(name: &str, setup: Setup) -> Self {
        let mut testbed = Self {
            proxies: BTreeMap::new(),
            cluster: Cluster::empty(setup.build_network(name)),
            setup,
            last_host: 0,
            reported: 0,
            repairs: Vec::new(),
            idle_resets: Arc::default(),
            rng: Xoshiro256PlusPlus::try_from_rng(&mut SysRng).expect("the system RNG should be available"),
        };
        testbed.restart();
        testbed
    }

    /// Replaces the whole cluster with a new one, which has no memory of earlier faults.
    pub fn restart(&mut self) {
        self.cluster.clear();
        self.proxies.clear();
        self.last_host = 0;
        self.reported = 0;
        for repair in self.repairs.drain(..) {
            self.cluster.network.run(&repair);
        }

        let start = Instant::now();
        let mut phases: Vec<_> = (0..self.setup.members).map(|_| self.random_phase()).collect();
        phases.sort();
        for phase in &phases {
            let offset = *phase - phases[0];
            self.cluster.watch(offset.saturating_sub(start.elapsed()));
            self.add_member();

            // An agent does not print a join that it receives while it is still starting.
            let has_started = self.cluster.watch_until(STARTUP_TIMEOUT, Cluster::has_started);
            assert!(has_started, "the first agent did not start:\n{}", self.cluster.format_history());
            if self.setup.members <= MAX_SEEDS {
                self.wait_until_formed();
            }
        }
        self.settle();
    }

    /// Restores the cluster's size with agents on spare hosts, which have new names and addresses. Flap
    /// damping therefore does not apply to them.
    pub fn replace_missing_members(&mut self) {
        while self.cluster.all().count() < self.setup.members {
            self.add_member();
        }
        self.settle();
    }

    /// Returns a random member that satisfies `eligible`.
    pub fn random_member(&mut self, eligible: impl Fn(usize) -> bool) -> usize {
        let members: Vec<_> = self.cluster.all().filter(|host| eligible(*host)).collect();
        *members.choose(&mut self.rng).expect("a member should be eligible")
    }

    fn random_phase(&mut self) -> Duration {
        PROBE_INTERVAL.mul_f64(self.rng.random_range(0.0..1.0))
    }

    fn add_member(&mut self) {
        self.last_host += 1;
        let host = self.last_host;
        if self.setup.network.has_proxies() {
            let proxy = self.prepare_proxy(host).listen();
            self.proxies.insert(host, proxy);
        }

        let max_seeds = if self.setup.members <= MAX_SEEDS { MAX_SEEDS } else { 1 };
        let seeds: Vec<_> = self.cluster.all().take(max_seeds).collect();
        let command = self.setup.command(&self.cluster.network, host, &seeds);
        self.cluster.add(host, command);
    }

    fn prepare_proxy(&self, host: usize) -> PreparedProxy {
        let mut command = self.cluster.network.exec(host, &self.setup.proxy);
        command.arg("proxy");
        if self.setup.proxies_reset_idle {
            command.arg("--reset-idle");
        }

        let (ready, is_ready) = mpsc::channel();
        let resets = self.idle_resets.clone();
        let process = Process::reading(&mut command, move |line| {
            if line == "reset" {
                resets.fetch_add(1, Ordering::Relaxed);
                return true;
            }
            ready.send(()).is_ok()
        });
        PreparedProxy { process, is_ready }
    }

    fn wait_until_formed(&mut self) {
        let has_formed = self.cluster.watch_until(STARTUP_TIMEOUT, Cluster::agree);
        assert!(
            has_formed,
            "the cluster did not form:\n{}",
            self.cluster.format_history_since(self.reported)
        );
    }

    fn settle(&mut self) {
        self.wait_until_formed();
        self.cluster.watch(self.setup.settle_time());
        self.wait_until_formed();
    }
}
