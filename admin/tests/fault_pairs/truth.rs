//! The findings and alerts that a set of causes should produce.
//!
//! Both are written as a kind followed by the culprits, such as `reach n1 n3` or `MemberDead n2`.

use std::fmt;

use super::causes::Cause;
use super::site::{HOSTS, SPARE, addr};

/// A finding or an alert. It must not appear more than once.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Expected {
    pub identity: String,
    pub is_required: bool,
}

impl Expected {
    pub(super) fn are_met(expected: &[Self], found: &[String]) -> bool {
        let count = |identity| found.iter().filter(|other| *other == identity).count();
        found.iter().all(|identity| count(identity) == 1 && expected.iter().any(|e| e.identity == *identity))
            && expected.iter().all(|expected| !expected.is_required || count(&expected.identity) == 1)
    }
}

pub(super) struct Truth {
    pub findings: Vec<Expected>,
    pub alerts: Vec<Expected>,
    /// The hosts whose `doctor` must agree. A host that is cut off cannot know the whole truth.
    pub observers: Vec<usize>,
    /// The hosts that are still flapping.
    flapping: Vec<usize>,
}

impl Truth {
    /// Returns the truth once the causes have lasted for some minutes. `causes` is in order of their beginning.
    pub(super) fn of(causes: &[Cause]) -> Self {
        let mut truth = Self {
            findings: Vec::new(),
            alerts: Vec::new(),
            observers: HOSTS.collect(),
            flapping: Vec::new(),
        };
        if causes.contains(&Cause::AllDown) {
            truth.observers.clear();
            truth.alerts.push(Expected { identity: "AllDown".into(), is_required: true });
            causes
                .iter()
                .filter(|cause| matches!(cause, Cause::LostState(_)))
                .for_each(|cause| truth.add(cause));
            return truth;
        }
        for (at, cause) in causes.iter().enumerate() {
            truth.observers.retain(|host| !cut_off_by(cause).contains(host));
            if let Cause::Flapping(host) = cause {
                truth.flapping.push(*host);
            }
            let other = causes.get(1 - at);
            if let (0, Cause::BlockedTcp(host), Some(Cause::RollingRestart)) = (at, cause, other) {
                // The host has left, and cannot join again without TCP. Its peers do not miss a member that left.
                truth.alerts.push(Expected { identity: format!("NodeAlone n{host}"), is_required: true });
            } else if let (0, Cause::DuplicateName(host), Some(Cause::KeyRotation { is_done: true, .. })) =
                (at, cause, other)
            {
                // The second node has missed the rotation. Its peers can no longer read its name.
                let address = addr(SPARE).ip();
                truth.findings.push(Expected { identity: format!("refused {address}"), is_required: true });
                truth.alerts.push(Expected { identity: format!("NodeRefused n{host}"), is_required: true });
            } else if let (Cause::DifferingCopies([original, copy]), Some(Cause::RollingRestart)) =
                (cause, other)
                && copy > original
            {
                // The small copy has restarted last. Of two copies with different limits, the newer one gives way.
                truth.add(cause);
                truth
                    .findings
                    .push(Expected { identity: format!("map_unsynced n{copy}"), is_required: true });
            } else if let (Cause::PacketLoss(host), Some(Cause::BlockedUdpEverywhere)) = (cause, other) {
                // Loss is measured with datagrams. TCP retransmits what is lost, which can make a report late.
                truth.findings.push(Expected { identity: format!("silent n{host}"), is_required: false });
            } else if let Some(cause) = visible(cause, other, at == 0) {
                truth.add(&cause);
                // `doctor` learns a member's keys from its report, which travels over TCP.
                if matches!((&cause, other), (Cause::StoppedRotation(a), Some(Cause::BlockedTcp(b))) if a == b)
                {
                    truth.findings.pop();
                }
            }
        }
        truth
    }

    /// Returns the identities under which a finding is expected. A flapping host alternates between dead and
    /// flapping, because it must be reported as dead while it is down.
    pub(super) fn expected_identities(&self, found: String) -> Vec<String> {
        // Certificates that expire together share a finding.
        if let Some(hosts) = found.strip_prefix("certificate ") {
            return hosts.split(' ').map(|host| format!("certificate {host}")).collect();
        }

        let host = self.flapping.iter().find(|host| found == format!("dead n{host}"));
        vec![host.map_or(found, |host| format!("flapping n{host}"))]
    }

    /// Adjusts the truth to the moment one minute after a repair.
    pub(super) fn soon_after(mut self, before: &Self) -> Self {
        // A cause that was hidden until the repair needs the usual time to be reported.
        for (now, before) in [(&mut self.findings, &before.findings), (&mut self.alerts, &before.alerts)] {
            now.iter_mut().for_each(|expected| expected.is_required &= before.contains(expected));
        }
        // A host that has just returned has not yet seen a member fail repeatedly.
        if self.findings.iter().any(|expected| expected.identity.starts_with("flapping")) {
            self.observers.retain(|host| before.observers.contains(host));
        }
        self
    }

    /// Adjusts the truth to a time at which the ten minutes of an alert about lost states may be over.
    pub(super) fn later(mut self) -> Self {
        self.alerts.iter_mut().for_each(|alert| alert.is_required &= alert.identity != "StatesLost");
        self
    }

    fn add(&mut self, cause: &Cause) {
        let required = |identity: &str| Expected { identity: identity.to_owned(), is_required: true };
        let (finding, alert, culprits) = match cause {
            Cause::UnsavedMap(host) => ("map_file", "MapNotSaved", vec![*host]),
            Cause::FullMap(host) => ("map_full", "MapNearlyFull", vec![*host]),
            // Of two copies, neither is known to be the wrong one.
            Cause::DifferingCopies([original, copy]) => {
                self.findings.push(required(&format!("map_differs n{original}")));
                ("map_differs", "MapDiffers", vec![*copy])
            }
            // `doctor` reports the warning in the log, but only for a minute.
            Cause::LostState(_) => return self.alerts.push(required("StatesLost")),
            Cause::ExpiringCertificate(host) => ("certificate", "CertificateExpiring", vec![*host]),
            Cause::Crash(host) | Cause::Pause(host) => ("dead", "MemberDead", vec![*host]),
            // Peers cannot tell an isolated host from a dead one. Prometheus can, because it reaches the host.
            Cause::Isolation(host) => ("dead", "NodeAlone", vec![*host]),
            Cause::Partition(side) => ("cut", "ViewsDiffer", side.to_vec()),
            Cause::BlockedTcp(host) => ("reach", "TcpBlocked", vec![*host]),
            Cause::BlockedUdp(host) => ("udp_fallback", "UdpBlocked", vec![*host]),
            Cause::BlockedUdpEverywhere => ("udp_fallback", "UdpBlockedEverywhere", vec![]),
            Cause::BlockedPair(pair) => ("reach", "PathBlocked", pair.to_vec()),
            Cause::PacketLoss(host) => ("loss", "PacketLoss", vec![*host]),
            Cause::WrongKey(host) => ("refused", "NodeRefused", vec![*host]),
            Cause::DuplicateName(host) => ("duplicate_name", "DuplicateName", vec![*host]),
            Cause::WrongClock(host) => ("clock", "ClockWrong", vec![*host]),
            Cause::Flapping(host) => ("flapping", "Flapping", vec![*host]),
            Cause::StoppedRotation(host) => ("keys", "KeysDiffer", vec![*host]),
            Cause::RollingRestart
            | Cause::KeyRotation { .. }
            | Cause::ForceLeave { .. }
            | Cause::MistypedForceLeave { .. }
            | Cause::Drain(_)
            | Cause::AllDown => return,
        };
        let names: String = culprits.iter().map(|host| format!(" n{host}")).collect();
        self.findings.push(Expected { identity: format!("{finding}{names}"), is_required: true });
        // These alerts have no label for a culprit, because they concern a whole cluster or map.
        let names = if matches!(cause, Cause::Partition(_) | Cause::FullMap(_) | Cause::DifferingCopies(_)) {
            ""
        } else {
            &names
        };
        self.alerts.push(Expected { identity: format!("{alert}{names}"), is_required: true });
    }
}

/// Returns what can be observed of `cause` while `other` lasts, or `None` if `other` hides it.
fn visible(cause: &Cause, other: Option<&Cause>, is_first: bool) -> Option<Cause> {
    match (cause, other) {
        // A process that does not run has neither a clock nor traffic to observe.
        (
            Cause::WrongClock(host)
            | Cause::BlockedTcp(host)
            | Cause::BlockedUdp(host)
            | Cause::PacketLoss(host),
            Some(Cause::Crash(stopped) | Cause::Pause(stopped)),
        ) if host == stopped => None,
        // The operator has declared that the host is not expected back.
        (Cause::Crash(host) | Cause::Pause(host), Some(Cause::ForceLeave { of, .. })) if host == of => None,
        // A host with neither TCP nor UDP is isolated.
        (Cause::BlockedTcp(host), Some(Cause::BlockedUdpEverywhere)) => Some(Cause::Isolation(*host)),
        (Cause::KeyRotation { missed: Some(host), .. }, _) => Some(Cause::StoppedRotation(*host)),
        // A completed rotation leaves every node with only the new key.
        (Cause::StoppedRotation(_), Some(Cause::KeyRotation { is_done: true, .. })) if is_first => None,
        _ => Some(cause.clone()),
    }
}

/// Returns the hosts that cannot collect the reports of all running members.
fn cut_off_by(cause: &Cause) -> Vec<usize> {
    match cause {
        Cause::Crash(host)
        | Cause::Pause(host)
        | Cause::Isolation(host)
        | Cause::BlockedTcp(host)
        | Cause::PacketLoss(host)
        | Cause::WrongKey(host)
        | Cause::Flapping(host) => vec![*host],
        Cause::Partition(side) => side.to_vec(),
        Cause::BlockedPair(pair) => pair.to_vec(),
        _ => Vec::new(),
    }
}

impl fmt::Display for Truth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |all: &[Expected]| {
            let show =
                |e: &Expected| format!("{}{}", if e.is_required { "" } else { "perhaps " }, e.identity);
            all.iter().map(show).collect::<Vec<_>>().join(", ")
        };
        write!(f, "findings [{}], alerts [{}]", list(&self.findings), list(&self.alerts))
    }
}
