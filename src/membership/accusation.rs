//! Records who reported a member as suspect or dead, on what evidence, and with what outcome. Operators use
//! this history to find out why a member was removed.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Instant;

use crate::internal::SortedMap;
use crate::membership::{Name, NodeId};

/// The reason why a member was reported as suspect, dead or left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Evidence {
    /// The member did not respond to a probe.
    NoAnswer {
        /// Whether the direct ping was sent successfully.
        direct: bool,
        /// The number of peers that were asked to ping the member indirectly.
        helpers: u8,
        /// The number of peers that reported that their indirect ping of the member also got no response.
        nacks: u8,
        /// Whether the reporting node was healthy, meaning that its recent probes had succeeded.
        healthy: bool,
    },
    /// The member's host refused a connection because nothing is listening on the port. Behind a proxy, the
    /// proxy closed the connection for that reason.
    Refused,
    /// A peer listed the member as suspect or dead during a full state exchange (push/pull).
    PushPull,
    /// The report about the member arrived by gossip and carried no evidence.
    Hearsay,
    /// An operator marked the dead member as left.
    ForceLeave,
    /// The member sent its own leave message.
    Announced,
    /// A new instance with the same name replaced the member.
    Replaced,
    /// The local node appears to be unreachable. Peers keep declaring it dead, and it has received no probe
    /// for some time.
    Unreachable {
        /// The address at which peers try to probe the local node.
        at: SocketAddr,
        /// Whether `at` belongs to this node's host, as far as the node can determine.
        here: bool,
        /// The port that this node listens on.
        port: u16,
    },
    /// The member's host is unreachable: it responded to neither pings nor connection attempts. A process
    /// that is merely paused does not cause this, because its kernel still accepts connections.
    Silent {
        /// The number of peers that were asked to probe the member and also found its host unreachable.
        helpers: u8,
    },
    /// The member is running, but flap damping still lists it as dead. Only the member itself receives this
    /// evidence, as a notice that needs no refutation.
    Probation,
}

impl Evidence {
    /// Returns the name of this kind of evidence as used in JSON and metrics, such as `no_answer` or
    /// `refused`.
    pub fn kind(self) -> &'static str {
        match self {
            Self::NoAnswer { .. } => "no_answer",
            Self::Refused => "refused",
            Self::Silent { .. } => "silent",
            Self::PushPull => "push_pull",
            Self::Hearsay => "hearsay",
            Self::ForceLeave => "force_leave",
            Self::Announced => "announced",
            Self::Replaced => "replaced",
            Self::Probation => "probation",
            Self::Unreachable { .. } => "unreachable",
        }
    }

    /// Returns `true` for [`Evidence::Silent`].
    #[doc(alias = "is_host_unreachable")]
    pub fn is_silence(self) -> bool {
        matches!(self, Self::Silent { .. })
    }

    /// Returns `true` if a suspicion with this evidence should be broadcast.
    ///
    /// Returns `false` if several peers were asked to ping the member and none of them responded. In that case
    /// the reporting node is probably not receiving packets itself, and its reports would only disrupt
    /// healthy members.
    #[doc(alias = "should_broadcast")]
    pub fn is_heard(self) -> bool {
        !matches!(self, Self::NoAnswer { helpers: 2.., nacks: 0, .. })
    }

    /// Returns `true` if the evidence shows that the member is at fault, rather than the reporting node or
    /// its network.
    ///
    /// This is the case if the member's host refused a connection. It is also the case if all of the
    /// following hold:
    ///
    /// - The reporting node was healthy.
    /// - The reporting node asked at least one peer to ping the member.
    /// - Every peer that was asked confirmed the failure.
    #[doc(alias = "is_conclusive")]
    pub fn is_full(self) -> bool {
        match self {
            Self::NoAnswer { direct, helpers, nacks, healthy } => {
                direct && healthy && helpers > 0 && nacks == helpers
            }
            Self::Silent { helpers } => helpers > 0,
            Self::Refused => true,
            _ => false,
        }
    }

    /// Returns this evidence without the result of the connection attempt, as if only pings had been sent.
    /// `Silent` becomes `NoAnswer`, and the other variants are unchanged.
    pub(crate) fn without_dial(self) -> Self {
        match self {
            Self::Silent { helpers } => {
                Self::NoAnswer { direct: true, helpers, nacks: helpers, healthy: true }
            }
            other => other,
        }
    }
}

/// Evidence that a member's process has exited: the member closed an established connection with a FIN, and
/// now refuses connections. A firewall cannot cause this.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Exit {
    /// The peers that got no response from the member either, if they cannot confirm a refusal.
    pub witnesses: Vec<Name>,
    /// The number of members that are not suspected yet, but have closed their connections too. They cannot
    /// confirm the exit.
    pub absent: usize,
}

/// A report that a member is suspect, is dead or has left.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(alias = "suspicion")]
pub struct Accusation {
    /// The node that first reported the member as suspect, dead or left.
    pub by: Name,
    /// The other members that confirmed the accusation while it was still unresolved.
    pub confirmed_by: Vec<Name>,
    /// The evidence given by the node that first made the accusation.
    pub evidence: Evidence,
    /// The time at which this node received the accusation.
    pub at: Instant,
}

impl Accusation {
    /// Creates an unconfirmed accusation by `node`.
    pub(crate) fn by(node: &Name, evidence: Evidence, now: Instant) -> Self {
        Self { by: node.clone(), confirmed_by: Vec::new(), evidence, at: now }
    }
}

/// The outcome of an [`Accusation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccusationOutcome {
    /// The member is still suspect.
    Open,
    /// The member refuted the accusation at the given time.
    Refuted(Instant),
    /// The member was declared dead at the given time.
    Dead(Instant),
    /// The member left at the given time.
    Left(Instant),
}

/// The recent accusations against one member, oldest first.
#[derive(Clone, Debug)]
pub struct MemberAccusations {
    /// The ID of the member. If the member has restarted, this identifies the instance that was accused most
    /// recently.
    pub member: NodeId,
    /// The accusations with their outcomes.
    pub accusations: Vec<(Accusation, AccusationOutcome)>,
}

/// Maximum number of accusations kept per member.
const MAX_PER_MEMBER: usize = 8;

/// Maximum number of members for which a history of accusations is kept.
const MAX_MEMBERS: usize = 1024;

/// A bounded history of recent accusations, by member.
#[derive(Clone, Debug, Default)]
pub struct AccusationHistory {
    members: SortedMap<Name, MemberAccusations>,
    /// Member names in the order in which they were first accused. This order determines which member is
    /// evicted when the history is full.
    order: VecDeque<Name>,
}

impl AccusationHistory {
    /// Returns the accusations against the member `name`.
    pub fn of(&self, name: &str) -> Option<&MemberAccusations> {
        self.members.get(name)
    }

    /// Records an accusation against `member`. If the same accusation is already recorded and unresolved,
    /// updates its outcome instead. If a different accusation is unresolved, closes that one first.
    pub fn note(&mut self, member: &NodeId, accusation: &Accusation, outcome: AccusationOutcome) {
        let accusations = &mut self.entry(member).accusations;

        if let Some((last, last_outcome)) = accusations.last_mut()
            && *last_outcome == AccusationOutcome::Open
        {
            // The evidence and the confirmations change over time, so they do not identify an accusation.
            let is_same_accusation = last.by == accusation.by && last.at == accusation.at;
            if is_same_accusation {
                last.clone_from(accusation);
                *last_outcome = outcome;
                return;
            }

            // A different message closes the open accusation, and then gets its own entry.
            *last_outcome = match outcome {
                // A new suspicion must be for a higher incarnation, so the open suspicion was refuted.
                AccusationOutcome::Open => AccusationOutcome::Refuted(accusation.at),
                final_outcome => final_outcome,
            };
        }

        if accusations.len() == MAX_PER_MEMBER {
            accusations.remove(0);
        }
        accusations.push((accusation.clone(), outcome));
    }

    /// Records that `member` has refuted the unresolved accusation against it, if there is one.
    pub fn refuted(&mut self, member: &NodeId, now: Instant) {
        if let Some(history) = self.members.get_mut(member.name())
            && let Some((_, outcome)) = history.accusations.last_mut()
            && *outcome == AccusationOutcome::Open
        {
            *outcome = AccusationOutcome::Refuted(now);
        }
    }

    /// Returns the history of `member`, and creates it if necessary.
    fn entry(&mut self, member: &NodeId) -> &mut MemberAccusations {
        let name = member.shared_name();
        if !self.members.contains_key(name) {
            if self.order.len() == MAX_MEMBERS
                && let Some(oldest) = self.order.pop_front()
            {
                self.members.remove(&oldest);
            }
            self.order.push_back(name.clone());
        }

        let history = self
            .members
            .entry(name.clone())
            .or_insert_with(|| MemberAccusations { member: member.clone(), accusations: Vec::new() });
        // The member may have restarted since its last accusation.
        history.member = member.clone();
        history
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn accused(by: &str, confirmed_by: &[&str], at: Instant) -> Accusation {
        Accusation {
            by: by.into(),
            confirmed_by: confirmed_by.iter().map(|name| (*name).into()).collect(),
            evidence: Evidence::Hearsay,
            at,
        }
    }

    #[test]
    fn an_accusation_is_followed_to_its_end() {
        let (mut history, now, x) = (AccusationHistory::default(), Instant::now(), NodeId::new("x", 1));
        history.note(&x, &accused("a", &[], now), AccusationOutcome::Open);
        history.note(&x, &accused("a", &["b"], now), AccusationOutcome::Open);
        history.note(&x, &accused("a", &["b"], now), AccusationOutcome::Dead(now));
        history.note(&x, &accused("c", &[], now), AccusationOutcome::Open);
        history.refuted(&x, now);
        let history = history.of("x").unwrap();
        assert_eq!(history.accusations.len(), 2);
        assert_eq!(history.accusations[0].0.confirmed_by, ["b".into()]);
        assert_eq!(history.accusations[0].1, AccusationOutcome::Dead(now));
        assert_eq!(history.accusations[1].1, AccusationOutcome::Refuted(now));
    }

    #[test]
    fn later_alive_message_does_not_rewrite_a_death() {
        let mut history = AccusationHistory::default();
        let now = Instant::now();
        let x = NodeId::new("x", 1);

        history.note(&x, &accused("a", &[], now), AccusationOutcome::Dead(now));
        history.refuted(&x, now);
        assert_eq!(history.of("x").unwrap().accusations[0].1, AccusationOutcome::Dead(now));
    }

    #[test]
    fn new_accusation_marks_the_open_one_as_refuted() {
        let (mut history, now, x) = (AccusationHistory::default(), Instant::now(), NodeId::new("x", 1));
        // This also holds for two accusations by the same member.
        let (first, second) = (accused("a", &[], now), accused("a", &[], now + Duration::from_secs(1)));
        history.note(&x, &first, AccusationOutcome::Open);
        history.note(&x, &second, AccusationOutcome::Open);
        let refuted = AccusationOutcome::Refuted(second.at);
        assert_eq!(
            history.of("x").unwrap().accusations,
            [(first, refuted), (second, AccusationOutcome::Open)]
        );
    }

    #[test]
    fn message_that_ends_an_open_accusation_is_listed_beside_it() {
        let (mut history, now, x) = (AccusationHistory::default(), Instant::now(), NodeId::new("x", 1));
        history.note(&x, &accused("a", &["b"], now), AccusationOutcome::Open);
        let word = Accusation { evidence: Evidence::ForceLeave, ..accused("op", &[], now) };
        history.note(&x, &word, AccusationOutcome::Left(now));
        let history = history.of("x").unwrap();
        assert_eq!(history.accusations[0].0.confirmed_by, ["b".into()]);
        assert_eq!(history.accusations[0].1, AccusationOutcome::Left(now));
        assert_eq!(history.accusations[1], (word, AccusationOutcome::Left(now)));
    }

    #[test]
    fn accusation_history_is_bounded_in_members_and_in_accusations() {
        let (mut history, now) = (AccusationHistory::default(), Instant::now());
        for i in 0..2 * MAX_MEMBERS as u64 {
            let id = NodeId::new(format!("n{i}"), 0);
            for _ in 0..20 {
                history.note(&id, &accused("a", &[], now), AccusationOutcome::Dead(now));
            }
        }
        assert_eq!((history.members.len(), history.order.len()), (MAX_MEMBERS, MAX_MEMBERS));
        assert!(history.of("n0").is_none());
        assert_eq!(history.of("n2047").unwrap().accusations.len(), MAX_PER_MEMBER);
    }

    #[test]
    fn evidence_is_conclusive_only_if_a_healthy_prober_and_all_its_helpers_agree() {
        let no_answer =
            |direct, helpers, nacks, healthy| Evidence::NoAnswer { direct, helpers, nacks, healthy };
        for evidence in [no_answer(true, 1, 1, true), Evidence::Silent { helpers: 1 }, Evidence::Refused] {
            assert!(evidence.is_full(), "{evidence:?}");
        }

        let inconclusive = [
            no_answer(false, 1, 1, true),
            no_answer(true, 0, 0, true),
            no_answer(true, 2, 1, true),
            no_answer(true, 1, 1, false),
            Evidence::Silent { helpers: 0 },
            Evidence::Hearsay,
        ];
        for evidence in inconclusive {
            assert!(!evidence.is_full(), "{evidence:?}");
        }
    }
}
