//! A cluster of agents, one on each host of a network that can be cut, and their events.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::netns::Network;
use memberlist_full_tests::process::{Process, read_lines};
use memberlist_full_tests::programs;

/// Time for all agents to start and find each other on a slow machine, without faults of the network.
const MEET: Duration = Duration::from_secs(60);

/// The command that starts the example `agent` on a host: freshly built, or an older one. It broadcasts
/// each line of its input. The arguments of `more` replace the same ones before.
pub fn agent(network: &Network, host: usize, program: &Path, more: &str) -> Command {
    let mut command = network.exec(host, program);
    command.args(["--name", &name(host), "--bind", &network.addr(host)]);
    command.args(["--profile", "lan", "--json", "--plaintext"]);
    if host != 1 {
        command.args(["--join", &network.addr(1)]);
    }
    command.args(more.split_whitespace());
    command
}

/// The command that starts Serf's agent on a host, with its own settings for a LAN.
pub fn serf(network: &Network, host: usize) -> Command {
    let mut command = network.exec(host, "serf");
    command.args(["agent", "-node", &name(host), "-bind", &network.addr(host)]);
    if host != 1 {
        command.args(["-retry-join", &network.addr(1), "-retry-interval", "1s"]);
    }
    command
}

fn start(mut command: Command, host: usize, lines: &Sender<Line>) -> Process {
    let hear = || {
        let lines = lines.clone();
        move |line| lines.send(Line { host, at: Instant::now(), what: What::read(line) }).is_ok()
    };
    let mut agent = Process::reading(command.stderr(Stdio::piped()), hear());
    read_lines(agent.stderr.take().unwrap(), hear());
    agent
}

pub fn name(host: usize) -> String {
    format!("host-{host}")
}

struct Line {
    host: usize,
    at: Instant,
    what: What,
}

enum What {
    /// An event.
    Said(Value),
    /// A line of the log.
    Logged(String),
}

impl What {
    /// Reads a line. The events in Serf's log become those that our agent prints.
    fn read(line: String) -> Self {
        if let Ok(said) = serde_json::from_str(&line) {
            return Self::Said(said);
        }
        let event = |serfs: &str, ours: &str| {
            let (member, addr) = line.split_once(serfs)?.1.split_once(' ')?;
            Some(Self::Said(json!({ "event": ours, "member": member, "detail": addr })))
        };
        let said = event("serf: EventMemberJoin: ", "joined");
        said.or_else(|| event("serf: EventMemberFailed: ", "dead")).unwrap_or(Self::Logged(line))
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Held {
    /// Alive.
    Alive,
    /// Suspected.
    Suspect,
    /// Dead.
    Dead,
}

/// All hosts with their agents, and the lines that these have printed.
pub struct Cluster {
    // The agents are dropped before their hosts.
    agents: Vec<Process>,
    /// The hosts.
    pub network: Network,
    lines: Receiver<Line>,
    start: Instant,
    story: Vec<Line>,
    /// The state of each member, by name, in the view of each host.
    held: BTreeMap<(usize, String), Held>,
}

impl Cluster {
    /// Starts `size` agents, and waits until they have found each other.
    pub fn meet(network: &str, size: usize) -> Self {
        Self::start(network, size, |_| "").met()
    }

    /// Starts agents that are bound to all addresses of their hosts, and waits until they have
    /// found each other.
    pub fn meet_anywhere(network: &str, size: usize) -> Self {
        Self::start(network, size, |_| "--bind 0.0.0.0:7946").met()
    }

    /// Starts `size` agents that look for each other, each with the further arguments of `more`.
    pub fn start(network: &str, size: usize, more: impl Fn(usize) -> &'static str) -> Self {
        let command = |network: &Network, host| agent(network, host, &programs::agent(), more(host));
        Self::run(Network::build(network, size), command)
    }

    /// Runs the command of each host, which starts its agent.
    pub fn run(network: Network, command: impl Fn(&Network, usize) -> Command) -> Self {
        let (sender, lines) = mpsc::channel();
        let agents = (1..=network.hosts).map(|host| start(command(&network, host), host, &sender)).collect();
        let (start, story, held) = (Instant::now(), Vec::new(), BTreeMap::new());
        Self { agents, network, lines, start, story, held }
    }

    fn met(mut self) -> Self {
        self.wait("all have met", MEET, Cluster::agree);
        self
    }

    fn all(&self) -> RangeInclusive<usize> {
        1..=self.network.hosts
    }

    /// All hosts but one.
    pub fn others(&self, host: usize) -> impl Iterator<Item = usize> + Clone + use<> {
        self.all().filter(move |other| *other != host)
    }

    pub fn hold(&self, who: impl IntoIterator<Item = usize>, whom: usize, held: Held) -> bool {
        let name = name(whom);
        who.into_iter()
            .filter(|who| *who != whom)
            .all(|who| self.held.get(&(who, name.clone())) == Some(&held))
    }

    /// Whether all agents hold all others for alive.
    pub fn agree(&self) -> bool {
        self.all().all(|host| self.hold(self.all(), host, Held::Alive))
    }

    /// Runs a command of the script.
    pub fn netns(&self, words: &str) {
        self.network.run(words);
        eprintln!("{:7.2} s  netns {words}", self.start.elapsed().as_secs_f64());
    }

    /// Pulls the cable of a host for good. Its agent is killed, which nobody else can see: alone, it would
    /// only take the machine's time from the others.
    pub fn unplug(&mut self, host: usize) {
        self.netns(&format!("unplug {host}"));
        self.agents[host - 1].kill().unwrap();
    }

    /// Lets each of these hosts broadcast a line five times, once a second.
    pub fn say(&mut self, hosts: &[usize]) {
        for _ in 0..5 {
            for host in hosts {
                writeln!(self.agents[host - 1].input(), "this is host {host}").unwrap();
            }
            self.watch(Duration::from_secs(1));
        }
    }

    /// Lets each of these hosts broadcast many lines at once, so that packets are full.
    pub fn say_at_once(&mut self, hosts: &[usize], lines: usize) {
        for host in hosts {
            let all = format!("this is host {host}, which has much to say\n").repeat(lines);
            self.agents[host - 1].input().write_all(all.as_bytes()).unwrap();
        }
    }

    /// Whether one of the hosts `who` has received a broadcast of host `whom`, beginning at a line
    /// of the story.
    pub fn heard(&self, from: usize, who: impl IntoIterator<Item = usize>, whom: usize) -> bool {
        who.into_iter().any(|who| self.lines_heard(from, who, whom) > 0)
    }

    /// The number of broadcasts that one host has received from another one, beginning at a line of
    /// the story.
    pub fn lines_heard(&self, from: usize, who: usize, whom: usize) -> usize {
        let whom = name(whom);
        let heard = |line: &&Line| match &line.what {
            What::Said(said) => line.host == who && said["event"] == "broadcast" && said["from"] == *whom,
            What::Logged(_) => false,
        };
        self.story[from..].iter().filter(heard).count()
    }

    /// Whether a line in the log of a host has all these words.
    pub fn logged(&self, host: usize, words: &[&str]) -> bool {
        self.story.iter().any(|line| match &line.what {
            What::Logged(text) => line.host == host && words.iter().all(|word| text.contains(word)),
            What::Said(_) => false,
        })
    }

    /// Waits until something holds.
    pub fn wait(&mut self, what: &str, within: Duration, holds: impl Fn(&Self) -> bool) {
        let start = Instant::now();
        let deadline = start + within;
        while !holds(self) {
            assert!(self.hear(deadline), "within {within:?} it is not so that {what}:\n{}", self.told());
        }
        eprintln!(
            "{:7.2} s  {what}: after {:.2?} of at most {within:.2?}",
            self.start.elapsed().as_secs_f64(),
            start.elapsed()
        );
    }

    /// The number of lines of the story so far, which is the position of the next one.
    pub fn now(&self) -> usize {
        self.story.len()
    }

    /// Lets time pass. Returns the position of its first line in the story.
    pub fn watch(&mut self, time: Duration) -> usize {
        let (from, deadline) = (self.story.len(), Instant::now() + time);
        while self.hear(deadline) {}
        from
    }

    /// Adds the next line to the story. Returns false if none comes before the deadline.
    fn hear(&mut self, deadline: Instant) -> bool {
        let Ok(line) = self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) else {
            return false;
        };
        if let What::Said(said) = &line.what {
            let held = match said["event"].as_str().unwrap_or_default() {
                "joined" | "refuted" => Some(Held::Alive),
                // Without a member it is the node's event that nobody reaches it.
                "unreachable" if said["member"].is_null() => None,
                "suspected" | "unreachable" => Some(Held::Suspect),
                "dead" => Some(Held::Dead),
                // Long, and of no use here.
                "members" => return true,
                // Events were lost, and the states here may be wrong.
                "snapshot" => panic!("host {} could not keep up", line.host),
                _ => None,
            };
            if let Some(held) = held {
                self.held.insert((line.host, said["member"].as_str().unwrap().to_owned()), held);
            }
        }
        self.story.push(line);
        true
    }

    /// The events of a kind, beginning at a line of the story: the host, the member, and the detail.
    pub fn said(&self, from: usize, kind: &str) -> Vec<(usize, &str, &str)> {
        let of_kind = self.events(from, kind);
        of_kind
            .filter_map(|(line, said)| Some((line.host, said["member"].as_str()?, said["detail"].as_str()?)))
            .collect()
    }

    /// When events of a kind came, beginning at a line of the story, and of which member.
    pub fn times(&self, from: usize, kind: &str) -> Vec<(Instant, &str)> {
        self.events(from, kind).filter_map(|(line, said)| Some((line.at, said["member"].as_str()?))).collect()
    }

    fn events(&self, from: usize, kind: &str) -> impl Iterator<Item = (&Line, &Value)> {
        self.story[from..].iter().filter_map(move |line| match &line.what {
            What::Said(said) if said["event"] == kind => Some((line, said)),
            _ => None,
        })
    }

    /// Whether one of the hosts `who` has logged that one of `whom` answers over streams only.
    pub fn lost_udp(&self, who: &[usize], whom: &[usize]) -> bool {
        let of = |who: &usize, whom| self.logged(*who, &["check that UDP is not blocked", &name(whom)]);
        who.iter().any(|who| whom.iter().any(|whom| of(who, *whom)))
    }

    /// The whole story as text, for the message of a failed test.
    pub fn told(&self) -> String {
        let mut text = String::new();
        for line in &self.story {
            let at = line.at.saturating_duration_since(self.start).as_secs_f64();
            let _ = match &line.what {
                What::Said(said) => writeln!(text, "{at:7.2} s  {}: {said}", line.host),
                What::Logged(said) => writeln!(text, "{at:7.2} s  {}: {said}", line.host),
            };
        }
        text
    }
}
