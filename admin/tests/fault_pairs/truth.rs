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
    fn required(identity: impl Into<String>) -> Self {
        Self { identity: identity.into(), is_required: true }
    }

    fn optional(identity: impl Into<String>) -> Self {
        Self { identity: identity.into(), is_required: false }
    }

    /// Returns whether `found` has everything that is required, nothing unexpected, and no duplicates.
    pub(super) fn are_met(expected: &[Self], found: &[String]) -> bool {
        let appears_once = |identity: &String| found.iter().filter(|other| *other == identity).count() == 1;
        let is_expected = |identity: &String| expected.iter().any(|entry| entry.identity == *identity);

        let has_only_expected = found.iter().all(|identity| appears_once(identity) && is_expected(identity));
        let has_all_required =
            expected.iter().all(|entry| !entry.is_required || appears_once(&entry.identity));
        has_only_expected && has_all_required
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
            truth.alerts.push(Expected::required("AllDown"));
            for cause in causes {
                if matches!(cause, Cause::LostState(_)) {
                    truth.add(cause);
                }
            }
            return truth;
        }

        for (index, cause) in causes.iter().enumerate() {
            truth.observers.retain(|host| !cut_off_by(cause).contains(host));
            if let Cause::Flapping(host) = cause {
                truth.flapping.push(*host);
            }

            // There are at most two causes.
            let other = causes.get(1 - index);
            let is_first = index == 0;
            truth.add_beside(cause, other, is_first);
        }
        truth
    }

    /// Adds the findings and alerts that `cause` produces while `other` lasts.
    fn add_beside(&mut self, cause: &Cause, other: Option<&Cause>, is_first: bool) {
        match (cause, other) {
            // The host has left, and cannot join again without TCP. Its peers do not miss a member that left.
            (Cause::BlockedTcp(host), Some(Cause::RollingRestart)) if is_first => {
                self.alerts.push(Expected::required(format!("NodeAlone n{host}")));
            }
            // The second node has missed the rotation. Its peers can no longer read its name.
            (Cause::DuplicateName(host), Some(Cause::KeyRotation { is_done: true, .. })) if is_first => {
                let address = addr(SPARE).ip();
                self.findings.push(Expected::required(format!("refused {address}")));
                self.alerts.push(Expected::required(format!("NodeRefused n{host}")));
            }
            // The small copy has restarted last. Of two copies with different limits, the newer one gives way.
            (Cause::DifferingCopies([original, copy]), Some(Cause::RollingRestart)) if copy > original => {
                self.add(cause);
                self.findings.push(Expected::required(format!("map_unsynced n{copy}")));
            }
            // Loss is measured with datagrams. TCP retransmits what is lost, which can make a report late.
            (Cause::PacketLoss(host), Some(Cause::BlockedUdpEverywhere)) => {
                self.findings.push(Expected::optional(format!("silent n{host}")));
            }
            _ => {
                let Some(cause) = visible(cause, other, is_first) else { return };
                self.add(&cause);

                // `doctor` learns a member's keys from its report, which travels over TCP.
                if let Cause::StoppedRotation(host) = cause
                    && other == Some(&Cause::BlockedTcp(host))
                {
                    self.findings.pop();
                }
            }
        }
    }

    /// Returns the identities under which a finding is expected. A flapping host alternates between dead and
    /// flapping, because it must be reported as dead while it is down.
    pub(super) fn expected_identities(&self, found: String) -> Vec<String> {
        // Certificates that expire together share a finding.
        if let Some(hosts) = found.strip_prefix("certificate ") {
            return hosts.split(' ').map(|host| format!("certificate {host}")).collect();
        }

        match self.flapping.iter().find(|host| found == format!("dead n{host}")) {
            Some(host) => vec![format!("flapping n{host}")],
            None => vec![found],
        }
    }

    /// Adjusts the truth to the moment one minute after a repair.
    pub(super) fn soon_after(mut self, before: &Self) -> Self {
        // A cause that was hidden until the repair needs the usual time to be reported.
        for finding in &mut self.findings {
            finding.is_required &= before.findings.contains(finding);
        }
        for alert in &mut self.alerts {
            alert.is_required &= before.alerts.contains(alert);
        }

        // A host that has just returned has not yet seen a member fail repeatedly.
        if self.findings.iter().any(|expected| expected.identity.starts_with("flapping")) {
            self.observers.retain(|host| before.observers.contains(host));
        }
        self
    }

    /// Adjusts the truth to a time at which the ten minutes of an alert about lost states may be over.
    pub(super) fn later(mut self) -> Self {
        for alert in &mut self.alerts {
            if alert.identity == "StatesLost" {
                alert.is_required = false;
            }
        }
        self
    }

    fn add(&mut self, cause: &Cause) {
        let (finding, alert, culprits) = match cause {
            Cause::UnsavedMap(host) => ("map_file", "MapNotSaved", vec![*host]),
            Cause::FullMap(host) => ("map_full", "MapNearlyFull", vec![*host]),
            // Of two copies, neither is known to be the wrong one.
            Cause::DifferingCopies([one, other]) => {
                ("map_differs", "MapDiffers", vec![*one.min(other), *one.max(other)])
            }
            // `doctor` reports the warning in the log, but only for a minute.
            Cause::LostState(_) => {
                self.alerts.push(Expected::required("StatesLost"));
                return;
            }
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
        self.findings.push(Expected::required(format!("{finding}{names}")));

        // These alerts have no label for a culprit, because they concern a whole cluster or map.
        if matches!(cause, Cause::Partition(_) | Cause::FullMap(_) | Cause::DifferingCopies(_)) {
            self.alerts.push(Expected::required(alert));
        } else {
            self.alerts.push(Expected::required(format!("{alert}{names}")));
        }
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

impl fmt::Display for Expected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = if self.is_required { "" } else { "perhaps " };
        write!(f, "{prefix}{}", self.identity)
    }
}

impl fmt::Display for Truth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list =
            |entries: &[Expected]| entries.iter().map(Expected::to_string).collect::<Vec<_>>().join(", ");
        write!(f, "findings [{}], alerts [{}]", list(&self.findings), list(&self.alerts))
    }
}
