//! `Display` implementations of members, views and suspicions (accusations), for logs and terminals.

use std::fmt;
use std::fmt::Display;

use crate::membership::accusation::{AccusationOutcome, MemberAccusations};
use crate::membership::{Accusation, Evidence, Member, MemberState, View};
use crate::util::elapsed::format_elapsed;
use crate::util::text::{list, name};

/// Formats as `n4 at 10.0.0.4:7946, dead for 2m 10s`.
impl Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}, ", name(self.name()), self.addr)?;
        let elapsed = format_elapsed(self.since);
        match self.state {
            MemberState::Left => write!(f, "left {elapsed} ago"),
            state => write!(f, "{state} for {elapsed}"),
        }
    }
}

/// Formats as `5 members alive, 1 suspect (n3), 2 dead (n4 and n7)`.
impl Display for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count(MemberState::Alive) {
            1 => f.write_str("1 member alive")?,
            alive => write!(f, "{alive} members alive")?,
        }

        for state in [MemberState::Suspect, MemberState::Dead, MemberState::Left] {
            if self.count(state) == 0 {
                continue;
            }
            let members = self.all().filter(|member| member.state == state);
            let mut names: Vec<_> = members.map(|member| member.name()).collect();
            names.sort_unstable();
            write!(f, ", {} {state} ({})", names.len(), list(names.into_iter().map(name)))?;
        }
        Ok(())
    }
}

/// Formats as `no answer, and 2 of 3 indirect probes also failed`.
impl Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::NoAnswer { direct, helpers, nacks, healthy } => {
                write!(f, "no answer{}{}", indirect_probes(helpers, nacks), reporter_caveat(direct, healthy))
            }
            Self::Refused => f.write_str("its host refused the connection"),
            Self::Silent { helpers } => {
                f.write_str("its host is unresponsive: pings and connections timed out")?;
                match helpers {
                    0 => Ok(()),
                    1 => f.write_str(", also for another member"),
                    _ => write!(f, ", also for {helpers} other members"),
                }
            }
            Self::PushPull => f.write_str("reported in a peer's push/pull state"),
            Self::Hearsay => f.write_str("reported by gossip, without evidence"),
            Self::ForceLeave => f.write_str("forced to leave by an operator"),
            Self::Announced => f.write_str("it announced that it is leaving"),
            Self::Replaced => f.write_str("replaced by a new instance with the same name"),
            Self::Probation => f.write_str("on probation after repeated failures"),
            Self::Unreachable { at: addr, here: is_local_address, port } => {
                write!(f, "peers try to reach it at {addr}")?;
                if !is_local_address {
                    f.write_str(", which is not an address of this host")?;
                } else if port != addr.port() {
                    write!(f, ", but it listens on port {port}")?;
                }
                Ok(())
            }
        }
    }
}

/// Describes the outcome of the indirect probes that were requested from `helpers` members. `nacks` of them reported
/// that the target did not respond to their ping either.
fn indirect_probes(helpers: u8, nacks: u8) -> String {
    match (helpers, nacks) {
        (0, _) => ", and no member was available for an indirect probe".into(),
        (_, 0) => ", and no member replied to the indirect probe requests".into(),
        (1, _) => ", and the indirect probe also failed".into(),
        _ => format!(", and {nacks} of {helpers} indirect probes also failed"),
    }
}

/// Describes why the reporting node's failed probe may be its own fault.
fn reporter_caveat(has_sent_ping: bool, is_healthy: bool) -> &'static str {
    match (has_sent_ping, is_healthy) {
        (true, true) => "",
        (true, false) => " (the reporting node was unhealthy)",
        (false, true) => " (the reporting node could not send its own ping)",
        (false, false) => " (the reporting node was unhealthy and could not send its own ping)",
    }
}

/// Formats as `suspected by n3, confirmed by n5 and n2: its host refused the connection`.
impl Display for Accusation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.evidence {
            // No node raised a suspicion in these cases.
            Evidence::Announced | Evidence::Replaced => Display::fmt(&self.evidence, f),
            Evidence::ForceLeave => write!(f, "{} on {}", self.evidence, name(&self.by)),
            _ => write!(f, "suspected by {}", Reporters(self)),
        }
    }
}

/// Formats the reporting node, the confirming members and the evidence.
struct Reporters<'a>(&'a Accusation);

impl Display for Reporters<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Accusation { by, confirmed_by, evidence, .. } = self.0;
        write!(f, "{}", name(by))?;
        if !confirmed_by.is_empty() {
            write!(f, ", confirmed by {}", list(confirmed_by.iter().map(|by| name(by))))?;
        }
        write!(f, ": {evidence}")
    }
}

/// Formats as `declared dead 2m 10s ago`.
impl Display for AccusationOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Open => f.write_str("not decided yet"),
            Self::Refuted(at) => write!(f, "refuted {} ago", format_elapsed(*at)),
            Self::Dead(at) => write!(f, "declared dead {} ago", format_elapsed(*at)),
            Self::Left(at) => write!(f, "left {} ago", format_elapsed(*at)),
        }
    }
}

/// Formats one line per suspicion, oldest first:
///
/// ```text
/// n4 was reported as gone
///   5m 3s ago by n3: no answer, and 2 of 3 indirect probes also failed; refuted 5m 1s ago
///   2m 14s ago by n3, confirmed by n5 and n2: its host refused the connection; declared dead 2m 10s ago
/// ```
impl Display for MemberAccusations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let member = name(self.member.name());
        if self.accusations.is_empty() {
            return write!(f, "{member} was never reported as gone");
        }

        write!(f, "{member} was reported as gone")?;
        for (accusation, outcome) in &self.accusations {
            write!(f, "\n  {} ago by {}; {outcome}", format_elapsed(accusation.at), Reporters(accusation))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::membership::{MemberMap, NodeId};

    /// Returns the instant that lies one hour and `minutes` minutes in the past. Ages above an hour are
    /// displayed without seconds, so the output does not depend on the speed of the test.
    fn ago(minutes: u64) -> Instant {
        Instant::now() - Duration::from_secs(3600 + 60 * minutes)
    }

    fn member(name: &str, state: MemberState) -> Member {
        let member = Member::new(NodeId::new(name, 7), "10.0.0.4:7946".parse().unwrap(), 3, ago(0));
        member.with_state(state, 3, ago(10))
    }

    fn accusation(by: &str, confirmed_by: &[&str], evidence: Evidence) -> Accusation {
        let confirmed_by = confirmed_by.iter().map(|name| (*name).into()).collect();
        Accusation { by: by.into(), confirmed_by, evidence, at: ago(12) }
    }

    fn silent(helpers: u8, nacks: u8) -> Evidence {
        Evidence::NoAnswer { direct: true, helpers, nacks, healthy: true }
    }

    #[test]
    fn member_is_shown_with_its_address_and_time_in_its_state() {
        for (state, expected) in [
            (MemberState::Alive, "n4 at 10.0.0.4:7946, alive for 1h 10m"),
            (MemberState::Suspect, "n4 at 10.0.0.4:7946, suspect for 1h 10m"),
            (MemberState::Dead, "n4 at 10.0.0.4:7946, dead for 1h 10m"),
            (MemberState::Left, "n4 at 10.0.0.4:7946, left 1h 10m ago"),
        ] {
            assert_eq!(member("n4", state).to_string(), expected);
        }
        let forged = member("n4\n\u{1b}[2Jn5", MemberState::Alive).to_string();
        assert_eq!(forged, "n4\\n\\u{1b}[2Jn5 at 10.0.0.4:7946, alive for 1h 10m");
    }

    #[test]
    fn view_counts_alive_members_and_names_the_rest() {
        let view = |members: &[(&str, MemberState)]| {
            let mut roster = MemberMap::new(1);
            for (name, state) in members {
                roster.put(Arc::new(member(name, *state)));
            }
            View::new(1, Arc::new(member("n1", MemberState::Alive)), roster).to_string()
        };
        let (alive, suspect) = (MemberState::Alive, MemberState::Suspect);
        let (dead, left) = (MemberState::Dead, MemberState::Left);
        assert_eq!(view(&[("n1", alive)]), "1 member alive");
        assert_eq!(view(&[("n1", alive), ("n2", alive), ("n4", dead)]), "2 members alive, 1 dead (n4)");
        assert_eq!(
            view(&[("n1", alive), ("n7", dead), ("n3", suspect), ("n4", dead), ("n5", left)]),
            "1 member alive, 1 suspect (n3), 2 dead (n4 and n7), 1 left (n5)"
        );
        let names: Vec<_> = (100..400).map(|i| format!("n{i}")).collect();
        let many: Vec<_> = names.iter().map(|name| (&**name, dead)).collect();
        let expected = "0 members alive, 300 dead (n100, n101, n102, n103, n104 and 295 more)";
        assert_eq!(view(&many), expected);
    }

    #[test]
    fn evidence_describes_what_was_observed() {
        let unfit = |direct, healthy| Evidence::NoAnswer { direct, helpers: 3, nacks: 3, healthy };
        let unreachable =
            |here, port| Evidence::Unreachable { at: "10.0.0.2:7946".parse().unwrap(), here, port };
        for (evidence, expected) in [
            (silent(3, 2), "no answer, and 2 of 3 indirect probes also failed"),
            (silent(1, 1), "no answer, and the indirect probe also failed"),
            (silent(3, 0), "no answer, and no member replied to the indirect probe requests"),
            (silent(0, 0), "no answer, and no member was available for an indirect probe"),
            (
                unfit(true, false),
                "no answer, and 3 of 3 indirect probes also failed (the reporting node was unhealthy)",
            ),
            (
                unfit(false, true),
                "no answer, and 3 of 3 indirect probes also failed (the reporting node could not \
                    send its own ping)",
            ),
            (Evidence::Refused, "its host refused the connection"),
            (unreachable(true, 7946), "peers try to reach it at 10.0.0.2:7946"),
            (unreachable(true, 7947), "peers try to reach it at 10.0.0.2:7946, but it listens on port 7947"),
            (
                unreachable(false, 7946),
                "peers try to reach it at 10.0.0.2:7946, which is not an address of this host",
            ),
        ] {
            assert_eq!(evidence.to_string(), expected);
        }
    }

    #[test]
    fn suspicion_names_reporter_and_first_confirmations() {
        for (accusation, expected) in [
            (
                accusation("n3", &[], silent(3, 2)),
                "suspected by n3: no answer, and 2 of 3 indirect probes also failed",
            ),
            (
                accusation("n3", &["n5", "n2"], Evidence::Refused),
                "suspected by n3, confirmed by n5 and n2: its host refused the connection",
            ),
            (
                accusation("n3\r", &["a\u{7f}", "b", "c", "d", "e", "f", "g"], Evidence::Hearsay),
                "suspected by n3\\r, confirmed by a\\u{7f}, b, c, d, e and 2 more: reported by \
                    gossip, without evidence",
            ),
            (accusation("n4", &[], Evidence::Replaced), "replaced by a new instance with the same name"),
            (accusation("n1", &[], Evidence::ForceLeave), "forced to leave by an operator on n1"),
        ] {
            assert_eq!(accusation.to_string(), expected);
        }
    }

    #[test]
    fn suspicions_are_shown_one_per_line() {
        let why = |accusations| MemberAccusations { member: NodeId::new("n4", 7), accusations }.to_string();
        assert_eq!(why(Vec::new()), "n4 was never reported as gone");
        assert_eq!(
            why(vec![
                (accusation("n3", &[], silent(3, 2)), AccusationOutcome::Refuted(ago(11))),
                (accusation("n3", &["n5"], Evidence::Refused), AccusationOutcome::Dead(ago(10))),
                (accusation("n1", &[], Evidence::ForceLeave), AccusationOutcome::Left(ago(9))),
                (accusation("n2", &[], Evidence::PushPull), AccusationOutcome::Open),
            ]),
            "n4 was reported as gone\n  1h 12m ago by n3: no answer, and 2 of 3 indirect probes also \
                failed; refuted 1h 11m ago\n  1h 12m ago by n3, confirmed by n5: its host refused the \
                connection; declared dead 1h 10m ago\n  1h 12m ago by n1: forced to leave by an \
                operator; left 1h 9m ago\n  1h 12m ago by n2: reported in a peer's push/pull state; not \
                decided yet"
        );
    }
}
