//! A cluster with one agent on each host of a network that can be partitioned, and a record of the agents'
//! events.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use memberlist_tests::history::{History, Line, Output};
use memberlist_tests::process::{Process, read_lines};
use memberlist_tests::programs;
use serde_json::{Value, json};

use crate::netns::Network;

/// Timeout for all agents to start and form a cluster on a slow machine, without network faults.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the command that starts `program`, a build of the `agent` example, on a host. The agent broadcasts
/// each line of its input. Arguments in `more` override the defaults.
pub fn agent(network: &Network, host: usize, program: &Path, more: &str) -> Command {
    let mut command = agent_with_seeds(network, host, program, if host == 1 { &[] } else { &[1] });
    command.args(more.split_whitespace());
    command
}

/// Like [`agent`], but joins through the given hosts.
pub fn agent_with_seeds(network: &Network, host: usize, program: &Path, seeds: &[usize]) -> Command {
    let mut command = network.exec(host, program);
    command.args(["--name", &name(host), "--bind", &network.addr(host)]);
    command.args(["--profile", "lan", "--json", "--plaintext"]);
    for seed in seeds {
        command.args(["--join", &network.addr(*seed)]);
    }
    command
}

/// Returns the command that starts a Serf agent on a host, with Serf's default LAN settings.
pub fn serf(network: &Network, host: usize, seeds: &[usize]) -> Command {
    let mut command = network.exec(host, "serf");
    command.args(["agent", "-node", &name(host), "-bind", &network.addr(host), "-retry-interval", "1s"]);
    for seed in seeds {
        command.args(["-retry-join", &network.addr(*seed)]);
    }
    command
}

pub fn name(host: usize) -> String {
    format!("host-{host}")
}

/// Parses an output line. Events in Serf's log are converted to the format of the `agent` example.
fn parse_line(line: String) -> Output {
    if let Ok(event) = serde_json::from_str(&line) {
        return Output::Event(event);
    }

    let serf_events = [
        ("serf: EventMemberJoin: ", "joined"),
        ("serf: EventMemberUpdate: ", "updated"),
        ("serf: EventMemberLeave: ", "left"),
        ("serf: EventMemberFailed: ", "dead"),
    ];
    for (marker, kind) in serf_events {
        if let Some((_, rest)) = line.split_once(marker) {
            let (member, addr) = rest.split_once(' ').unwrap_or((rest, ""));
            return Output::Event(json!({ "event": kind, "member": member, "detail": addr }));
        }
    }
    Output::Log(line)
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum SeenAs {
    /// The member is alive.
    Alive,
    /// The member is suspected or unreachable.
    Suspect,
    /// The member has been declared dead.
    Dead,
    /// The member has left.
    Left,
}

/// An event about a member, as printed by the agent on one host.
#[derive(Clone, Debug, PartialEq)]
pub struct Report {
    /// The host whose agent printed the event.
    pub host: usize,
    /// The member's name.
    pub member: String,
    /// The event's detail, such as the evidence for a death.
    pub detail: String,
    /// When the event was read.
    pub at: Instant,
}

/// The hosts, their agents, and the history of all lines that the agents have printed.
pub struct Cluster {
    // The agents are dropped before their hosts.
    agents: BTreeMap<usize, Process>,
    /// The hosts.
    pub network: Network,
    history: History,
    /// The state of each member, by name, in the view of each host.
    states: BTreeMap<(usize, String), SeenAs>,
}

impl Cluster {
    /// Starts `size` agents and waits until they have formed a cluster.
    pub fn form(network: &str, size: usize) -> Self {
        Self::start(network, size, |_| "").wait_until_formed()
    }

    /// Starts agents that bind to the wildcard address, and waits until they have formed a cluster.
    pub fn form_anywhere(network: &str, size: usize) -> Self {
        Self::start(network, size, |_| "--bind 0.0.0.0:7946").wait_until_formed()
    }

    /// Starts `size` agents without waiting for them to join. `more` returns each host's additional
    /// arguments.
    pub fn start(network: &str, size: usize, more: impl Fn(usize) -> &'static str) -> Self {
        let command = |network: &Network, host| agent(network, host, &programs::agent(), more(host));
        Self::run(Network::build(network, size), command)
    }

    /// Starts an agent on each host, using the command that `command` returns.
    pub fn run(network: Network, command: impl Fn(&Network, usize) -> Command) -> Self {
        let mut cluster = Self::empty(network);
        for host in 1..=cluster.network.hosts {
            cluster.add(host, command(&cluster.network, host));
            // An agent does not print a join that arrives while it starts, so let the seed start first.
            if host == 1 {
                cluster.wait("the seed has started", STARTUP_TIMEOUT, Self::has_started);
            }
        }
        cluster
    }

    /// Returns a cluster in which no agent runs yet.
    pub fn empty(network: Network) -> Self {
        Self { agents: BTreeMap::new(), network, history: History::default(), states: BTreeMap::new() }
    }

    /// Starts an agent on a host.
    pub fn add(&mut self, host: usize, mut command: Command) {
        let mut agent =
            Process::reading(command.stderr(Stdio::piped()), self.history.reader(host, parse_line));
        read_lines(agent.stderr.take().unwrap(), self.history.reader(host, parse_line));
        self.agents.insert(host, agent);
    }

    /// Kills a host's agent with SIGKILL. The host no longer counts as a member.
    pub fn kill(&mut self, host: usize) {
        self.agents.remove(&host);
    }

    /// Kills all agents and discards their history.
    pub fn clear(&mut self) {
        self.agents.clear();
        self.history = History::default();
        self.states.clear();
    }

    /// Returns the process of a host's agent.
    pub fn process(&mut self, host: usize) -> &mut Process {
        self.agents.get_mut(&host).expect("the host should run an agent")
    }

    fn wait_until_formed(mut self) -> Self {
        self.wait("the cluster has formed", STARTUP_TIMEOUT, Cluster::agree);
        self
    }

    /// Returns the hosts that run an agent.
    pub fn all(&self) -> impl Iterator<Item = usize> + Clone + use<> {
        self.agents.keys().copied().collect::<Vec<_>>().into_iter()
    }

    /// Returns the hosts that run an agent, except `host`.
    pub fn others(&self, host: usize) -> impl Iterator<Item = usize> + Clone + use<> {
        self.all().filter(move |other| *other != host)
    }

    /// Returns whether all `observers` see `member` in this state. The member's own view is ignored.
    pub fn all_see(&self, observers: impl IntoIterator<Item = usize>, member: usize, state: SeenAs) -> bool {
        let name = name(member);
        observers
            .into_iter()
            .filter(|observer| *observer != member)
            .all(|observer| self.states.get(&(observer, name.clone())) == Some(&state))
    }

    /// Returns whether any agent has finished starting. Serf reports its own join instead of a start.
    pub fn has_started(&self) -> bool {
        ["started", "joined"].into_iter().any(|kind| self.history.events(0, kind).next().is_some())
    }

    /// Returns whether every agent considers all its peers alive.
    pub fn agree(&self) -> bool {
        self.all().all(|host| self.all_see(self.all(), host, SeenAs::Alive))
    }

    /// Runs a `tests/support/scripts/netns` command.
    pub fn netns(&self, words: &str) {
        self.network.run(words);
        eprintln!("{:7.2} s  netns {words}", self.history.start.elapsed().as_secs_f64());
    }

    /// Makes each host broadcast a line once per second, five times.
    pub fn broadcast(&mut self, hosts: &[usize]) {
        for _ in 0..5 {
            for host in hosts {
                writeln!(self.process(*host).input(), "this is host {host}").unwrap();
            }
            self.watch(Duration::from_secs(1));
        }
    }

    /// Makes each host broadcast a burst of lines, so that packets are full.
    pub fn broadcast_burst(&mut self, hosts: &[usize], lines: usize) {
        for host in hosts {
            let all = format!("this is host {host}, which has much to say\n").repeat(lines);
            self.process(*host).input().write_all(all.as_bytes()).unwrap();
        }
    }

    /// Returns whether any of `receivers` has received a broadcast from `sender` since history position `from`.
    pub fn has_received(
        &self,
        from: usize,
        receivers: impl IntoIterator<Item = usize>,
        sender: usize,
    ) -> bool {
        receivers.into_iter().any(|receiver| self.lines_received(from, receiver, sender) > 0)
    }

    /// Returns the number of broadcasts that `receiver` has received from `sender` since history position `from`.
    pub fn lines_received(&self, from: usize, receiver: usize, sender: usize) -> usize {
        let sender = name(sender);
        self.history
            .events(from, "broadcast")
            .filter(|(line, event)| line.source == receiver && event["from"] == *sender)
            .count()
    }

    /// Returns whether a line in the host's log contains all of `words`.
    pub fn logged(&self, host: usize, words: &[&str]) -> bool {
        self.history.lines.iter().any(|line| match &line.output {
            Output::Log(text) => line.source == host && words.iter().all(|word| text.contains(word)),
            Output::Event(_) => false,
        })
    }

    /// Waits until `holds` returns true. Panics after `within`.
    pub fn wait(&mut self, what: &str, within: Duration, holds: impl Fn(&Self) -> bool) {
        let start = Instant::now();
        assert!(
            self.watch_until(within, holds),
            "timed out after {within:?} waiting until {what}:\n{}",
            self.format_history()
        );
        eprintln!(
            "{:7.2} s  {what}: after {:.2?} of at most {within:.2?}",
            self.history.start.elapsed().as_secs_f64(),
            start.elapsed()
        );
    }

    /// Records output until `holds` returns true. Returns false if that does not happen within `within`.
    pub fn watch_until(&mut self, within: Duration, holds: impl Fn(&Self) -> bool) -> bool {
        let deadline = Instant::now() + within;
        while !holds(self) {
            if !self.record_next_line(deadline) {
                return false;
            }
        }
        true
    }

    /// Returns the history position of the next line.
    pub fn position(&self) -> usize {
        self.history.lines.len()
    }

    /// Records output for the given time. Returns the history position at which the recording started.
    pub fn watch(&mut self, time: Duration) -> usize {
        let from = self.history.lines.len();
        let deadline = Instant::now() + time;
        while self.record_next_line(deadline) {}
        from
    }

    /// Appends the next line to the history. Returns false if no line arrives before the deadline.
    fn record_next_line(&mut self, deadline: Instant) -> bool {
        let Some(line) = self.history.record_next_line(deadline) else {
            return false;
        };
        if let Output::Event(event) = &line.output {
            let state = match event["event"].as_str().unwrap_or_default() {
                "joined" | "refuted" => Some(SeenAs::Alive),
                "suspected" | "unreachable" => Some(SeenAs::Suspect),
                "dead" => Some(SeenAs::Dead),
                "left" => Some(SeenAs::Left),
                // Member lists are long and not needed here.
                "members" => {
                    self.history.lines.pop();
                    return true;
                }
                // A snapshot means that events were lost, so the tracked states may be wrong.
                "snapshot" => panic!("host {} could not keep up", line.source),
                _ => None,
            };
            // An event without a member is about the agent itself.
            if let (Some(state), Some(member)) = (state, event["member"].as_str()) {
                self.states.insert((line.source, member.to_owned()), state);
            }
        }
        true
    }

    /// Returns the host, member and detail of each event of this kind since history position `from`.
    pub fn event_details(&self, from: usize, kind: &str) -> Vec<(usize, &str, &str)> {
        self.history
            .events(from, kind)
            .filter_map(|(line, event)| {
                Some((line.source, event["member"].as_str()?, event["detail"].as_str()?))
            })
            .collect()
    }

    /// Returns the events of this kind since history position `from`, earliest first.
    pub fn reports(&self, from: usize, kind: &str) -> Vec<Report> {
        let report = |(line, event): (&Line, &Value)| {
            let member = event["member"].as_str()?.to_owned();
            let detail = event["detail"].as_str()?.to_owned();
            Some(Report { host: line.source, member, detail, at: line.at })
        };
        let mut reports: Vec<_> = self.history.events(from, kind).filter_map(report).collect();
        reports.sort_by_key(|report| report.at);
        reports
    }

    /// Returns whether any of `observers` has logged that one of `peers` answers pings only over TCP.
    pub fn lost_udp(&self, observers: &[usize], peers: &[usize]) -> bool {
        let has_warned =
            |observer, peer| self.logged(observer, &["check that UDP is not blocked", &name(peer)]);
        observers.iter().any(|observer| peers.iter().any(|peer| has_warned(*observer, *peer)))
    }

    /// Formats the whole history for an assertion message.
    pub fn format_history(&self) -> String {
        self.format_history_since(0)
    }

    /// Formats the history since position `from`.
    pub fn format_history_since(&self, from: usize) -> String {
        self.history.format_since(from)
    }
}
