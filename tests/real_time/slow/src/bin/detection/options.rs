//! The benchmark's command line.

use std::path::PathBuf;

use memberlist_slow_tests::testbed::{Disturbance, Event, NetworkKind};

pub const USAGE: &str = "detection [OPTION]...
  --hosts N       number of members [5]
  --runs N        number of faults [20]
  --network KIND  plain           [default]
                  tcp-only        UDP is blocked, and the agents run with --tcp-only
                  no-udp          UDP is blocked, and the agents have default settings
                  proxy           a proxy on each host accepts every connection; UDP bypasses it
                  proxy-tcp-only  both proxy and tcp-only
  --fault KIND    timed until all peers know:
                  kill              kill -9 [default]
                  unplug            the host disappears, and packets to it are dropped
                  icmp-unreachable  the host disappears, and the network reports it as unreachable
                  tag, leave        the member changes a tag, or leaves gracefully
                  lasting 2 s, and checked for false deaths:
                  icmp-reject       a firewall answers with ICMP port-unreachable
                  admin-reject      a firewall answers with ICMP admin-prohibited
                  reset-reject      a firewall answers TCP with a reset, and UDP with ICMP
                  pause             SIGSTOP
                  proxy-restart     the host's proxy is killed and restarted
                  idle-reset        the host's connections are reset; proxies reset all idle ones
  --ipv6          use IPv6 (not with proxies)
  --no-key        do not encrypt behind proxies; on other networks there is no key anyway
  --loss N        each host loses N % of what it sends [0]
  --busy          other processes keep all cores busy
  --agent PATH    use this build of the `agent` example
  --mix PATH      run this older build on every second host, and do not block UDP in tcp-only
  --serf          use Serf's agent with its default LAN settings";

const NETWORKS: [(&str, NetworkKind); 5] = [
    ("plain", NetworkKind::Plain),
    ("tcp-only", NetworkKind::TcpOnly),
    ("no-udp", NetworkKind::NoUdp),
    ("proxy", NetworkKind::Proxy),
    ("proxy-tcp-only", NetworkKind::ProxyTcpOnly),
];

const FAULTS: [(&str, Fault); 11] = [
    ("kill", Fault::Event(Event::Kill)),
    ("unplug", Fault::Event(Event::Unplug)),
    ("icmp-unreachable", Fault::Event(Event::IcmpUnreachable)),
    ("tag", Fault::Event(Event::Tag)),
    ("leave", Fault::Event(Event::Leave)),
    ("icmp-reject", Fault::Disturbance(Disturbance::Reject("port-unreachable"))),
    ("admin-reject", Fault::Disturbance(Disturbance::Reject("admin-prohibited"))),
    ("reset-reject", Fault::Disturbance(Disturbance::Reject("tcp-reset"))),
    ("pause", Fault::Disturbance(Disturbance::Pause)),
    ("proxy-restart", Fault::Disturbance(Disturbance::ProxyRestart)),
    ("idle-reset", Fault::Disturbance(Disturbance::IdleReset)),
];

/// The largest cluster that is restarted for each run.
const MAX_RESTARTED: usize = 10;

/// The limit of `tests/support/scripts/netns`.
const MAX_HOSTS: usize = 250;

#[derive(Clone, Copy, PartialEq)]
pub enum Fault {
    Event(Event),
    Disturbance(Disturbance),
}

pub struct Options {
    pub hosts: usize,
    pub runs: usize,
    /// The network's name on the command line, and its kind.
    pub network: (&'static str, NetworkKind),
    /// The fault's name on the command line, and the fault.
    pub fault: (&'static str, Fault),
    pub ipv6: bool,
    pub no_key: bool,
    pub loss: usize,
    pub busy: bool,
    pub agent: Option<PathBuf>,
    pub mix: Option<PathBuf>,
    pub serf: bool,
}

impl Options {
    pub fn parse(words: Vec<String>) -> Result<Self, String> {
        let mut options = Self {
            hosts: 5,
            runs: 20,
            network: NETWORKS[0],
            fault: FAULTS[0],
            ipv6: false,
            no_key: false,
            loss: 0,
            busy: false,
            agent: None,
            mix: None,
            serf: false,
        };
        let mut words = words.into_iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or(format!("{word} requires a value"));
            match &*word {
                "--hosts" => options.hosts = number(&value()?)?,
                "--runs" => options.runs = number(&value()?)?,
                "--network" => options.network = look_up(&NETWORKS, &value()?)?,
                "--fault" => options.fault = look_up(&FAULTS, &value()?)?,
                "--ipv6" => options.ipv6 = true,
                "--no-key" => options.no_key = true,
                "--loss" => options.loss = number(&value()?)?,
                "--busy" => options.busy = true,
                "--agent" => options.agent = Some(file(value()?)?),
                "--mix" => options.mix = Some(file(value()?)?),
                "--serf" => options.serf = true,
                _ => return Err(format!("unknown option {word}")),
            }
        }
        options.check()?;
        Ok(options)
    }

    fn check(&self) -> Result<(), &'static str> {
        let network = self.network.1;
        if self.hosts < 2 || self.runs == 0 {
            Err("at least two hosts and one run are required")
        } else if self.hosts.saturating_add(self.spare_hosts()) > MAX_HOSTS {
            Err("the hosts and their replacements, one for each run, must not exceed 250")
        } else if self.serf && (network.is_tcp_only() || self.agent.is_some() || self.mix.is_some()) {
            Err("--serf cannot be combined with --agent, --mix or a TCP-only network")
        } else if self.ipv6 && network.has_proxies() {
            Err("the proxies support only IPv4")
        } else if self.fault.1 == Fault::Disturbance(Disturbance::ProxyRestart) && !network.has_proxies() {
            Err("proxy-restart requires a network with proxies")
        } else {
            Ok(())
        }
    }

    /// Returns whether each run uses a new cluster.
    pub fn restarts_cluster(&self) -> bool {
        self.hosts <= MAX_RESTARTED
    }

    /// Returns the number of hosts that replace victims.
    pub fn spare_hosts(&self) -> usize {
        let removes_victim = matches!(self.fault.1, Fault::Event(event) if event != Event::Tag);
        if removes_victim && !self.restarts_cluster() { self.runs - 1 } else { 0 }
    }
}

fn number(text: &str) -> Result<usize, String> {
    text.parse().map_err(|_| format!("invalid number {text}"))
}

fn file(path: String) -> Result<PathBuf, String> {
    std::fs::canonicalize(&path).map_err(|error| format!("{path}: {error}"))
}

fn look_up<T: Copy>(table: &[(&'static str, T)], name: &str) -> Result<(&'static str, T), String> {
    table.iter().copied().find(|entry| entry.0 == name).ok_or(format!("unknown kind {name}"))
}
