//! Accusations: who accuses a member of being gone, on what evidence, and with what outcome. That
//! is an operator's first question.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use crate::membership::{Name, NodeId};

old_names!(membership::accusation);

/// The evidence of an accuser.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Evidence {
    /// It did not answer a probe.
    NoAnswer {
        /// Whether the direct ping could be sent at all.
        direct: bool,
        /// Members that were asked to ping it.
        helpers: u8,
        /// Members among these that reported that they had no answer either.
        nacks: u8,
        /// Whether the accuser was in good health: its own recent probes had gone well.
        healthy: bool,
    },
    /// Its host refused a connection: nothing listens there.
    Refused,
    /// Another node's full state lists the member as suspect or dead.
    PushPull,
    /// Gossip without evidence.
    Hearsay,
    /// It was dead, and an operator declared it to have left.
    ForceLeave,
    /// The member's own leave message.
    Announced,
    /// A new instance of the same name has taken its place.
    Replaced,
    /// For this node itself: others declare it dead again and again, and no probe has reached it
    /// for a while.
    Unreachable {
        /// The address that they probe.
        at: SocketAddr,
        /// Whether that is an address of this node's host, as far as is known.
        here: bool,
        /// The port at which this node listens.
        port: u16,
    },
    /// Its host is silent: it answered no ping and took no connection, where even a process that is
    /// stopped has a kernel that takes one.
    Silent {
        /// Members that were asked to try, and found the same.
        helpers: u8,
    },
}

impl Evidence {
    /// Its name in JSON and in metrics: `no_answer`, `refused`, and so on.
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
            Self::Unreachable { .. } => "unreachable",
        }
    }

    /// Whether it says that the host is silent.
    pub fn is_silence(self) -> bool {
        matches!(self, Self::Silent { .. })
    }

    /// Whether the accusation is broadcast. It is not if none of several helpers answered at all:
    /// then the accuser probably receives nothing, and would only disturb the members that it can
    /// reach.
    pub fn is_heard(self) -> bool {
        !matches!(self, Self::NoAnswer { helpers: 2.., nacks: 0, .. })
    }

    /// Whether the evidence shows a fault of the accused, and not of its accuser or the network
    /// around that: the accuser was in good health, and all its helpers reported that they had no
    /// answer either; or the host itself refused the connection.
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

    /// The same evidence without what the connection has shown.
    pub(crate) fn without_dial(self) -> Self {
        match self {
            Self::Silent { helpers } => {
                Self::NoAnswer { direct: true, helpers, nacks: helpers, healthy: true }
            }
            other => other,
        }
    }
}

/// One accusation against a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accusation {
    /// The first accuser.
    pub by: Name,
    /// The members that confirmed it before it was decided.
    pub confirmed_by: Vec<Name>,
    /// The evidence of the first accuser.
    pub evidence: Evidence,
    /// When this node received it.
    pub at: Instant,
}

impl Accusation {
    /// An accusation by one node.
    pub(crate) fn by(node: &Name, evidence: Evidence, at: Instant) -> Self {
        Self { by: node.clone(), confirmed_by: Vec::new(), evidence, at }
    }
}

/// The outcome of an accusation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccusationOutcome {
    /// It is not decided yet.
    Open,
    /// The member has refuted it.
    Refuted(Instant),
    /// The member was declared dead.
    Dead(Instant),
    /// The member has left.
    Left(Instant),
}

/// The last accusations against one member, the newest last.
#[derive(Clone, Debug)]
pub struct MemberAccusations {
    /// The instance that was accused last.
    pub member: NodeId,
    /// The accusations with their outcomes.
    pub accusations: Vec<(Accusation, AccusationOutcome)>,
}

/// Most accusations that are kept for one member.
const PER_MEMBER: usize = 8;

/// Most members whose accusations are kept.
const MEMBERS: usize = 1024;

/// The last accusations against the members that were accused most recently.
#[derive(Clone, Debug, Default)]
pub struct AccusationHistory {
    members: BTreeMap<Name, MemberAccusations>,
    /// The names of these members, in the order in which they were first accused.
    order: VecDeque<Name>,
}

impl AccusationHistory {
    /// The accusations against the member `name`.
    pub fn of(&self, name: &str) -> Option<&MemberAccusations> {
        self.members.get(name)
    }

    /// Notes a new accusation, or the outcome of the open one.
    pub fn note(&mut self, member: &NodeId, accusation: &Accusation, outcome: AccusationOutcome) {
        let why = self.entry(member);
        if let Some((last, state @ AccusationOutcome::Open)) = why.accusations.last_mut() {
            let same = (&last.by, last.at) == (&accusation.by, accusation.at);
            // An accusation that begins while another one is open is about a higher incarnation.
            *state = if same || outcome != AccusationOutcome::Open {
                outcome
            } else {
                AccusationOutcome::Refuted(accusation.at)
            };
            if same {
                last.clone_from(accusation);
                return;
            }
        }
        // Another message than the open accusation has ended it, and is listed as well.
        if why.accusations.len() == PER_MEMBER {
            why.accusations.remove(0);
        }
        why.accusations.push((accusation.clone(), outcome));
    }

    /// Notes that the open accusation against `member` was refuted.
    pub fn refuted(&mut self, member: &NodeId, now: Instant) {
        let why = self.members.get_mut(member.name());
        if let Some((_, state @ AccusationOutcome::Open)) = why.and_then(|why| why.accusations.last_mut()) {
            *state = AccusationOutcome::Refuted(now);
        }
    }

    fn entry(&mut self, member: &NodeId) -> &mut MemberAccusations {
        let name = member.shared_name();
        if !self.members.contains_key(name) {
            if self.order.len() == MEMBERS {
                let first = self.order.pop_front();
                first.map(|name| self.members.remove(&name));
            }
            self.order.push_back(name.clone());
        }
        let new = || MemberAccusations { member: member.clone(), accusations: Vec::new() };
        let why = self.members.entry(name.clone()).or_insert_with(new);
        why.member = member.clone();
        why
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
        let why = history.of("x").unwrap();
        assert_eq!(why.accusations.len(), 2);
        assert_eq!(why.accusations[0].0.confirmed_by, ["b".into()]);
        assert_eq!(why.accusations[0].1, AccusationOutcome::Dead(now));
        assert_eq!(why.accusations[1].1, AccusationOutcome::Refuted(now));
    }

    #[test]
    fn accusation_that_begins_while_one_is_open_refutes_that_one() {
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
        let why = history.of("x").unwrap();
        assert_eq!(why.accusations[0].0.confirmed_by, ["b".into()]);
        assert_eq!(why.accusations[0].1, AccusationOutcome::Left(now));
        assert_eq!(why.accusations[1], (word, AccusationOutcome::Left(now)));
    }

    #[test]
    fn accusation_history_is_bounded_in_members_and_in_accusations() {
        let (mut history, now) = (AccusationHistory::default(), Instant::now());
        for i in 0..2 * MEMBERS as u64 {
            let id = NodeId::new(format!("n{i}"), 0);
            for _ in 0..20 {
                history.note(&id, &accused("a", &[], now), AccusationOutcome::Dead(now));
            }
        }
        assert_eq!((history.members.len(), history.order.len()), (MEMBERS, MEMBERS));
        assert!(history.of("n0").is_none());
        assert_eq!(history.of("n2047").unwrap().accusations.len(), PER_MEMBER);
    }
}
