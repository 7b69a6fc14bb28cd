//! Reports membership changes to the log, the metrics and the suspicion history.

use std::time::Instant;

use memberlist_protocol::membership::accusation::AccusationOutcome;
use memberlist_protocol::membership::table::Change;
use memberlist_protocol::membership::{Evidence, Member, MemberState, Name, NodeId};
use memberlist_protocol::wire::message::Message;

use crate::context::actor_messages::{ToDetector, ToState};
use crate::metrics::{Counters, up};
use crate::runtime::{LogLine, Subject, log, logs};

use super::{MembershipState, NodeState};

/// The source of a membership update, as shown in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UpdateSource {
    /// The update came from an alive message.
    Alive,
    /// The update came from a gossiped message other than an alive message.
    Gossip,
    /// The update came from this node's failure detector. The value is the start time of the failed probe.
    Probe(Instant),
    /// The update came from a peer's full membership state.
    State,
    /// The update came from the application on this node.
    User,
    /// The update was triggered by a timer.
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

/// The start time of an unresolved suspicion, and the start time of the probe that caused the suspicion. Used
/// for the metrics on how long suspicions last.
#[derive(Clone, Copy, Debug)]
pub(super) struct Suspected {
    at: Instant,
    /// The start time of the failed probe, if this node sent the probe.
    probed: Option<Instant>,
}

/// Maximum number of concurrent suspicions whose duration is measured. The limit bounds memory use.
const MAX_TIMED: usize = 4096;

impl MembershipState {
    /// Counts a change in the metrics. If the change ends a suspicion, records the suspicion's duration.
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
                    // The member refuted the previous suspicion, but this node missed the refutation.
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
    /// Records where the inbox message `item` came from, so that the resulting log lines and metrics can name
    /// the source.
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

    /// Logs a membership change and adds it to the suspicion history. If a member has joined or has refuted a
    /// suspicion, also notifies FailureDetector.
    pub(super) fn report(&self, change: &Change, members: usize, now: Instant) {
        let (node, source) = (&self.node, self.source.get().name());
        macro_rules! log_change {
            ($id:expr, $($what:tt)+) => {
                log!(node.core, LogLine::Change, info, member = %logs::node($id), source, $($what)+)
            };
        }
        match change {
            Change::Joined(member) => {
                self.log_joined(member);
                let name = member.id.shared_name().clone();
                node.shared.push_update(ToDetector::Newcomer { name, members });
            }
            Change::Updated { member, before } => {
                log_change!(&member.id, changed = %logs::difference(before, member), "updated");
            }
            Change::Suspected { member, why } if why.evidence.is_silence() => {
                log_change!(&member.id, by = %logs::name(&why.by), evidence = %why.evidence, "unreachable");
                node.shared.history().note(&member.id, why, AccusationOutcome::Open);
            }
            Change::Suspected { member, why } => {
                log_change!(&member.id, by = %logs::name(&why.by), evidence = %why.evidence, "suspected");
                node.shared.history().note(&member.id, why, AccusationOutcome::Open);
                let view = node.core.view.borrow();
                node.core.counters.accusers.count(
                    why,
                    view.local().name() == &*why.by,
                    view.get(&why.by).is_some(),
                );
            }
            Change::Refuted(member) => {
                log_change!(&member.id, incarnation = member.incarnation, "refuted the suspicion");
                node.shared.history().refuted(&member.id, now);
                node.shared.push_update(ToDetector::Refuted(member.clone()));
            }
            Change::Left { member, why } => {
                log_change!(&member.id, by = %logs::name(&why.by), evidence = %why.evidence, "left");
                node.shared.history().note(&member.id, why, AccusationOutcome::Left(now));
            }
            Change::Dead { member, why } => {
                let (by, confirmed_by) = (logs::name(&why.by), logs::names(&why.confirmed_by));
                log_change!(&member.id, %by, %confirmed_by, evidence = %why.evidence, "dead");
                node.shared.history().note(&member.id, why, AccusationOutcome::Dead(now));
            }
            Change::Reaped(id) => log_change!(id, "forgotten"),
            Change::Conflict { kept, other } => {
                let member = logs::node(&kept.id);
                log!(
                    node.core, LogLine::Conflict.of(Subject::At(*other)), warn, %member, addr = %kept.addr, %other,
                    "name conflict: another node uses a member's name; give each node a unique name"
                );
            }
        }
    }

    pub(super) fn log_joined(&self, member: &Member) {
        let (id, incarnation, source) =
            (logs::node(&member.id), member.incarnation, self.source.get().name());
        log!(self.node.core, LogLine::Change, info, member = %id, source, addr = %member.addr, incarnation, "joined");
    }

    /// Logs that this node has refuted a suspicion.
    pub(super) fn report_own_suspicion(&self, by: &Name, evidence: Evidence) {
        let (node, by) = (&self.node, logs::name(by));
        log!(node.core, LogLine::Suspected, info, %by, %evidence, "a peer suspected this node; refuting");
    }

    /// Reports to the log and to the contact clock that peers have declared this node dead. Does nothing if
    /// `id` is not this node. A death is reported once per incarnation, even if this node has already refuted
    /// a suspicion in that incarnation.
    ///
    /// `accuser` is the member that declared this node dead. It is `None` if the report came from a
    /// push/pull, because a full membership state does not include that information.
    pub(super) fn report_own_death(&self, id: &NodeId, incarnation: u32, accuser: Option<(&Name, Evidence)>) {
        let node = &self.node;
        let is_self = {
            let view = node.core.view.borrow();
            view.local().id == *id && !view.local().state.is_gone()
        };
        if !is_self || incarnation <= self.last_death.replace(incarnation.max(self.last_death.get())) {
            return;
        }
        let (by, evidence) = accuser.unzip();
        if evidence.is_none_or(Evidence::is_full) {
            self.doubt_contact_if_flapping();
        }
        log!(
            node.core,
            LogLine::DeclaredDead,
            warn[Reconnected],
            by = by.map(|by| display(logs::name(by))),
            evidence = evidence.map(display),
            source = self.source.get().name(),
            "peers declared this node dead; refuting (possible causes: process pause, overload, \
                partition)"
        );
    }
}

/// Describes a change in one line, for test traces.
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

/// Returns the ID of the node instance that a membership update is about. In the gossip queue, an update
/// replaces older updates with the same ID.
///
/// The ID identifies an instance rather than a name. A restarted node's alive message therefore does not
/// replace the report that its old instance is dead. Without that report, members that still list the old
/// instance would detect a name conflict.
pub(super) fn subject(name: &Name, message: &Message) -> NodeId {
    match message {
        Message::Alive(m) => m.id.clone(),
        Message::Suspect(m) => m.id.clone(),
        Message::Dead(m) => m.id.clone(),
        _ => NodeId::new(name.clone(), NodeId::ANY_RUN),
    }
}
