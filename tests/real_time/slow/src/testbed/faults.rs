//! Injects one fault into a testbed and records how the cluster reacts.

use std::collections::BTreeSet;
use std::io::Write;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use memberlist_tests::secs;
use nix::sys::signal::Signal;

use super::{Program, Testbed};
use crate::host_cluster::{Cluster, Report, SeenAs, name};

/// Timeout for all peers to learn of an event, and for the views to agree after a disturbance.
const TIMEOUT: Duration = secs(60);

/// How long a disturbance lasts.
const DISTURBANCE_TIME: Duration = secs(2);

/// How long the cluster is observed after a disturbance has ended.
const AFTER_DISTURBANCE: Duration = secs(6);

/// How long the cluster is observed after all peers have learned of an event.
const AFTER_EVENT: Duration = Duration::from_millis(500);

/// The interval at which a host's connections are reset on a network without proxies.
const RESET_INTERVAL: Duration = Duration::from_millis(400);

/// A change of one member that all peers must learn of.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Event {
    /// The agent receives SIGKILL.
    Kill,
    /// The host disappears, and packets to it are dropped.
    Unplug,
    /// The host disappears, and packets to it are answered with ICMP host-unreachable.
    IcmpUnreachable,
    /// The member changes a tag.
    Tag,
    /// The member leaves gracefully.
    Leave,
}

/// A fault at one member that lasts for two seconds, and that all members should survive.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Disturbance {
    /// A firewall rejects the host's packets in both directions. The value is the second argument of
    /// `tests/support/scripts/netns reject`.
    Reject(&'static str),
    /// The agent is paused with SIGSTOP.
    Pause,
    /// The host's proxy is killed, and is started again afterwards.
    ProxyRestart,
    /// The host's connections are reset repeatedly. With `proxies_reset_idle`, all proxies instead reset idle
    /// connections for as long as the cluster runs.
    IdleReset,
}

/// How the cluster reacted to a fault.
#[derive(Debug)]
pub struct Outcome {
    /// When the fault began.
    pub start: Instant,
    /// For an event, each peer's first report of the event, earliest first.
    pub reports: Vec<Report>,
    /// Whether all peers reported the event, or whether all views agreed after the disturbance.
    pub is_complete: bool,
    /// The first report that the victim is unreachable.
    pub unreachable: Option<Report>,
    /// The reports that a running member is dead, since the previous outcome.
    pub false_deaths: Vec<Report>,
    /// The reports in which one unaffected member calls another unreachable, since the previous outcome.
    pub false_unreachable: Vec<Report>,
    /// How long a disturbance lasted.
    pub lasted: Option<Duration>,
    /// The number of packets that a disturbance rejected, or of connections that it reset.
    pub affected: Option<u64>,
    /// The agents' output since the previous outcome.
    pub history: String,
}

/// The course of a disturbance that has ended.
struct Episode {
    start: Instant,
    end: Instant,
    /// See [`Outcome::affected`].
    affected: Option<u64>,
}

impl Testbed {
    /// Causes an event at a random time within the next second, and waits until all peers report the event.
    pub fn cause(&mut self, event: Event, victim: usize) -> Outcome {
        let from = self.cluster.position();
        let mut start = self.begin(event, victim);
        let kind = match event {
            Event::Tag => "updated",
            Event::Leave => "left",
            Event::Kill | Event::Unplug | Event::IcmpUnreachable => "dead",
        };

        let peers = self.cluster.others(victim);
        self.cluster.watch_until(TIMEOUT, |cluster| {
            let is_gone = |peer| {
                [SeenAs::Dead, SeenAs::Left].iter().any(|state| cluster.all_see([peer], victim, *state))
            };
            match event {
                Event::Tag => {
                    first_reports(cluster, from, kind, victim, start).len() == peers.clone().count()
                }
                _ => peers.clone().all(is_gone),
            }
        });
        self.cluster.watch(AFTER_EVENT);
        if event == Event::Leave {
            self.cluster.kill(victim);
        }

        let reports = first_reports(&self.cluster, from, kind, victim, start);
        if event == Event::Tag && self.setup.program == Program::Serf {
            // Serf's own log line excludes the start-up of the `serf tags` command.
            let all_reports = self.cluster.reports(from, kind);
            if let Some(victim_report) = all_reports.iter().find(|report| report.host == victim) {
                start = victim_report.at;
            }
        }

        let is_complete = reports.len() == peers.count();
        let mut outcome = self.outcome(victim, start, is_complete);
        if event != Event::Tag {
            outcome.false_deaths.retain(|report| report.member != name(victim) || report.at < start);
        }
        Outcome { reports, ..outcome }
    }

    /// Returns the time at which the event occurred.
    fn begin(&mut self, event: Event, victim: usize) -> Instant {
        let network_fault = match event {
            Event::Unplug => Some((format!("unplug {victim}"), format!("plug {victim}"))),
            Event::IcmpUnreachable => Some((format!("reject {victim} host-unreachable"), "admit".into())),
            Event::Kill | Event::Tag | Event::Leave => None,
        };
        if let Some((fault, repair)) = network_fault {
            let fault = self.cluster.network.prepare(&fault);
            self.wait_for_random_phase();
            let start = fault.apply();
            // The peers cannot observe these kills, which save CPU time.
            self.cluster.kill(victim);
            self.proxies.remove(&victim);
            self.repairs.push(repair);
            return start;
        }

        self.wait_for_random_phase();
        let start = Instant::now();
        let tag = format!("version={}", self.cluster.position());
        match (event, &self.setup.program) {
            (Event::Tag, Program::Serf) => {
                let output = self.cluster.network.exec(victim, "serf").args(["tags", "-set", &tag]).output();
                assert!(output.unwrap().status.success(), "`serf tags` failed");
            }
            (Event::Tag, _) => writeln!(self.cluster.process(victim).input(), "/tag {tag}").unwrap(),
            // Serf does not leave on SIGTERM.
            (Event::Leave, _) => self.cluster.process(victim).signal(Signal::SIGINT),
            _ => self.cluster.kill(victim),
        }
        start
    }

    /// Starts a disturbance at a random time within the next second. After the disturbance, observes the
    /// cluster for six seconds, and then until all views agree.
    pub fn disturb(&mut self, disturbance: Disturbance, victim: usize) -> Outcome {
        let Episode { start, end, affected } = match disturbance {
            Disturbance::Pause => self.pause(victim),
            Disturbance::ProxyRestart => self.restart_proxy(victim),
            Disturbance::Reject(with) => self.reject(victim, with),
            Disturbance::IdleReset => self.reset_connections(victim),
        };

        self.cluster.watch(AFTER_DISTURBANCE);
        let views_agree = self.cluster.watch_until(TIMEOUT, Cluster::agree);
        Outcome { lasted: Some(end - start), affected, ..self.outcome(victim, start, views_agree) }
    }

    fn pause(&mut self, victim: usize) -> Episode {
        let start = self.wait_for_random_phase();
        self.cluster.process(victim).signal(Signal::SIGSTOP);
        self.wait_for_end(start);
        self.cluster.process(victim).signal(Signal::SIGCONT);
        Episode { start, end: Instant::now(), affected: None }
    }

    fn restart_proxy(&mut self, victim: usize) -> Episode {
        let successor = self.prepare_proxy(victim);
        let start = self.wait_for_random_phase();
        drop(self.proxies.remove(&victim).expect("the host should run a proxy"));
        self.wait_for_end(start);
        self.proxies.insert(victim, successor.listen());
        Episode { start, end: Instant::now(), affected: None }
    }

    fn reject(&mut self, victim: usize, with: &str) -> Episode {
        let reject = self.cluster.network.prepare(&format!("reject {victim} {with}"));
        let admit = self.cluster.network.prepare("admit");
        let rejected_before = self.cluster.network.count("rejected");

        self.wait_for_random_phase();
        let start = reject.apply();
        self.wait_for_end(start);
        let end = admit.apply();

        let rejected = self.cluster.network.count("rejected") - rejected_before;
        Episode { start, end, affected: Some(rejected) }
    }

    fn reset_connections(&mut self, victim: usize) -> Episode {
        let start = self.wait_for_random_phase();
        let mut resets = 0;
        while start.elapsed() < DISTURBANCE_TIME {
            if !self.setup.proxies_reset_idle {
                resets += self.cluster.network.count(&format!("reset {victim}"));
            }
            self.cluster.watch(RESET_INTERVAL);
        }
        let end = Instant::now();

        resets += self.idle_resets.swap(0, Ordering::Relaxed);
        Episode { start, end, affected: Some(resets) }
    }

    /// Returns the time at which the wait ended.
    fn wait_for_random_phase(&mut self) -> Instant {
        let phase = self.random_phase();
        self.cluster.watch(phase);
        Instant::now()
    }

    fn wait_for_end(&mut self, start: Instant) {
        self.cluster.watch(DISTURBANCE_TIME.saturating_sub(start.elapsed()));
    }

    fn outcome(&mut self, victim: usize, start: Instant, is_complete: bool) -> Outcome {
        let from = std::mem::replace(&mut self.reported, self.cluster.position());
        let bystanders: BTreeSet<_> = self.cluster.others(victim).map(name).collect();
        let mut false_deaths = self.cluster.reports(from, "dead");
        false_deaths.retain(|report| bystanders.contains(&report.member) || report.member == name(victim));
        let mut false_unreachable = self.cluster.reports(from, "unreachable");
        false_unreachable.retain(|report| report.host != victim && bystanders.contains(&report.member));
        Outcome {
            start,
            reports: Vec::new(),
            is_complete,
            unreachable: first_reports(&self.cluster, from, "unreachable", victim, start).into_iter().next(),
            false_deaths,
            false_unreachable,
            lasted: None,
            affected: None,
            history: self.cluster.format_history_since(from),
        }
    }
}

/// Returns each peer's first report of this kind about the victim since `start`, earliest first.
fn first_reports(cluster: &Cluster, from: usize, kind: &str, victim: usize, start: Instant) -> Vec<Report> {
    let mut reports = cluster.reports(from, kind);
    reports.retain(|report| report.host != victim && report.member == name(victim) && report.at >= start);

    let mut reporters = BTreeSet::new();
    reports.retain(|report| reporters.insert(report.host));
    reports
}
