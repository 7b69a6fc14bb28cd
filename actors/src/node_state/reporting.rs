//! The changes of members, as the log, the metrics and the history of accusations show them.

use std::time::Instant;

use memberlist_protocol::membership::accusation::AccusationOutcome;
use memberlist_protocol::membership::table::Change;
use memberlist_protocol::membership::{Evidence, Member, MemberState, Name, NodeId};
use memberlist_protocol::wire::message::Message;

use crate::actor_messages::{ToDetector, ToState};
use crate::metrics::{Counters, up};
use crate::runtime::{LogLine, Subject, log, logs};

use super::{MembershipState, NodeState};

/// The source of an update, for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UpdateSource {
    /// An alive message.
    Alive,
    /// Any other message about a member.
    Gossip,
    /// This node's own failure detector, and the start of the probe that failed.
    Probe(Instant),
    /// Another node's full state.
    State,
    /// The user of this node.
    User,
    /// A timer.
    Time,
}

impl UpdateSource {
    fn name(self) -> &'static str {
        match self {
            Self::Alive | Self::Gossip => "gossip",
            Self::Probe(_) => "own probe",
            Self::State => "state of a peer",
            Self::User => "user",
            Self::Time => "time",
        }
    }
}

/// A running suspicion, for the metrics.
#[derive(Clone, Copy, Debug)]
pub(super) struct Suspected {
    at: Instant,
    /// The start of the probe that failed, if it was this node's own.
    probed: Option<Instant>,
}

/// The largest number of suspicions that are timed at once, a bound on memory.
const MAX_TIMED: usize = 4096;

impl MembershipState {
    /// Counts a change in the metrics, and the duration of a suspicion that ends with it.
    pub(super) fn measure(
        &mut self,
        change: &Change,
        source: UpdateSource,
        counters: &Counters,
        now: Instant,
    ) {
        let (member, outcome) = match change {
            Change::Suspected { why, .. } if why.evidence.is_silence() => return,
            Change::Suspected { member, .. } => {
                up(&counters.msg_suspect);
                let probed = if let UpdateSource::Probe(since) = source { Some(since) } else { None };
                if self.suspected.len() < MAX_TIMED
                    && let Some(before) =
                        self.suspected.insert(member.id.shared_name().clone(), Suspected { at: now, probed })
                {
                    // It has refuted the suspicion before this one, and this node has missed that.
                    up(&counters.refuted_by_others);
                    counters.suspicion_refuted.observe(now.saturating_duration_since(before.at));
                }
                return;
            }
            Change::Refuted(member) => {
                up(&counters.refuted_by_others);
                (member, &counters.suspicion_refuted)
            }
            Change::Left { member, .. } => {
                up(&counters.msg_dead);
                (member, &counters.suspicion_left)
            }
            Change::Dead { member, .. } => {
                up(&counters.msg_dead);
                (member, &counters.suspicion_dead)
            }
            _ => return,
        };
        let Some(Suspected { at, probed }) = self.suspected.remove(member.name()) else { return };
        outcome.observe(now.saturating_duration_since(at));
        if let (Some(probed), MemberState::Dead) = (probed, member.state) {
            counters.detection.observe(now.saturating_duration_since(probed));
        }
    }
}

impl NodeState {
    /// Notes the source of a message, for the log and the metrics of what follows from it.
    pub(super) fn note_source(&self, item: &ToState) {
        self.source.set(match item {
            ToState::Alive { .. } => UpdateSource::Alive,
            ToState::Accuse(missed) => UpdateSource::Probe(missed.probed),
            ToState::Update { .. } | ToState::Leave { .. } => UpdateSource::User,
            _ => UpdateSource::Gossip,
        });
        match item {
            ToState::Alive { alive, .. } => self.count_update("alive", &alive.id),
            ToState::Suspect(m) => self.count_update("suspect", &m.id),
            ToState::Dead(m) => self.count_update(if m.is_left() { "left" } else { "dead" }, &m.id),
            ToState::Accuse(missed) => self.count_update("accuse", &missed.id),
            _ => {}
        }
    }

    /// Logs a change, and adds it to the history of accusations. A new member is announced to
    /// FailureDetector.
    pub(super) fn report(&self, change: &Change, members: usize, now: Instant) {
        let (node, source) = (&self.node, self.source.get().name());
        macro_rules! log_change {
            ($id:expr, $($what:tt)+) => {
                log!(node, LogLine::Change, info, member = %logs::node($id), source, $($what)+)
            };
        }
        match change {
            Change::Joined(member) => {
                self.log_joined(member);
                let name = member.id.shared_name().clone();
                node.news(ToDetector::Newcomer { name, members });
            }
            Change::Updated { member, before } => {
                log_change!(&member.id, changed = %logs::difference(before, member), "updated");
            }
            Change::Suspected { member, why } if why.evidence.is_silence() => {
                log_change!(&member.id, by = %logs::name(&why.by), evidence = %why.evidence, "unreachable");
                node.history().note(&member.id, why, AccusationOutcome::Open);
            }
            Change::Suspected { member, why } => {
                log_change!(&member.id, by = %logs::name(&why.by), evidence = %why.evidence, "suspected");
                node.history().note(&member.id, why, AccusationOutcome::Open);
                let view = node.view.borrow();
                node.counters.accusers.count(
                    why,
                    view.local().name() == &*why.by,
                    view.get(&why.by).is_some(),
                );
            }
            Change::Refuted(member) => {
                log_change!(&member.id, incarnation = member.incarnation, "refuted the suspicion");
                node.history().refuted(&member.id, now);
            }
            Change::Left { member, why } => {
                log_change!(&member.id, by = %logs::name(&why.by), evidence = %why.evidence, "left");
                node.history().note(&member.id, why, AccusationOutcome::Left(now));
            }
            Change::Dead { member, why } => {
                let (by, confirmed_by) = (logs::name(&why.by), logs::names(&why.confirmed_by));
                log_change!(&member.id, %by, %confirmed_by, evidence = %why.evidence, "dead");
                node.history().note(&member.id, why, AccusationOutcome::Dead(now));
            }
            Change::Reaped(id) => log_change!(id, "forgotten"),
            Change::Conflict { kept, other } => {
                let member = logs::node(&kept.id);
                log!(
                    node, LogLine::Conflict.of(Subject::At(*other)), warn, %member, addr = %kept.addr, %other,
                    "another node claims the name of a member: give it another name"
                );
            }
        }
    }

    pub(super) fn log_joined(&self, member: &Member) {
        let (id, incarnation, source) =
            (logs::node(&member.id), member.incarnation, self.source.get().name());
        log!(self.node, LogLine::Change, info, member = %id, source, addr = %member.addr, incarnation, "joined");
    }

    /// Logs that this node was suspected, which it has refuted.
    pub(super) fn report_own_suspicion(&self, by: &Name, evidence: Evidence) {
        let (node, by) = (&self.node, logs::name(by));
        log!(node, LogLine::Suspected, info, %by, %evidence, "this node was suspected, and tells the others that it runs");
    }

    /// Logs that others have declared this node dead, if `id` is this node: once for each
    /// incarnation, also if it refuted a suspicion in that one before. A full state does not tell
    /// who declared it first, so it comes without an accuser.
    pub(super) fn report_own_death(&self, id: &NodeId, incarnation: u32, accuser: Option<(&Name, Evidence)>) {
        let node = &self.node;
        let is_self = {
            let view = node.view.borrow();
            view.local().id == *id && !view.local().state.is_gone()
        };
        if !is_self || incarnation <= self.last_death.replace(incarnation.max(self.last_death.get())) {
            return;
        }
        let (by, evidence) = accuser.unzip();
        log!(
            node,
            LogLine::HeldDead,
            warn[Reconnected],
            by = by.map(|by| display(logs::name(by))),
            evidence = evidence.map(display),
            source = self.source.get().name(),
            "others held this node for dead, and it tells them that it runs: was it paused or overloaded, or its network cut?"
        );
    }
}

/// One line about a change, for traces.
pub(super) fn kind(change: &Change) -> String {
    match change {
        Change::Joined(m) => format!("joined {} {}", m.id, m.incarnation),
        Change::Updated { member: m, .. } => format!("updated {} {}", m.id, m.incarnation),
        Change::Suspected { member: m, why } if why.evidence.is_silence() => {
            format!("unreachable {} {} by {} {:?}", m.id, m.incarnation, why.by, why.evidence)
        }
        Change::Suspected { member: m, why } => {
            format!("suspected {} {} by {} {:?}", m.id, m.incarnation, why.by, why.evidence)
        }
        Change::Refuted(m) => format!("refuted {} {}", m.id, m.incarnation),
        Change::Left { member: m, why } => {
            format!("left {} {} by {} {:?}", m.id, m.incarnation, why.by, why.evidence)
        }
        Change::Dead { member: m, why } => {
            let (by, confirmed_by) = (&why.by, &why.confirmed_by);
            format!("dead {} {} by {by} {confirmed_by:?} {:?}", m.id, m.incarnation, why.evidence)
        }
        Change::Reaped(id) => format!("reaped {id}"),
        Change::Conflict { kept, other } => format!("conflict {} {other}", kept.id),
    }
}

/// The instance that an update is about: it replaces older updates about the same one. If a node
/// has restarted under its name, the death of the old instance is gossiped beside the alive message
/// of the new one. Without it, members that still list the old instance would take the new one for
/// a name conflict.
pub(super) fn subject(name: &Name, message: &Message) -> NodeId {
    match message {
        Message::Alive(m) => m.id.clone(),
        Message::Suspect(m) => m.id.clone(),
        Message::Dead(m) => m.id.clone(),
        _ => NodeId::new(name.clone(), NodeId::ANY_RUN),
    }
}
