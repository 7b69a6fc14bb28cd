//! Reports membership changes to the log, the metrics and the suspicion history.
//!
//! A suspicion whose evidence is *silence* means that the member's whole host does not respond. Such a member is
//! reported as unreachable rather than suspected.

use std::time::Instant;

use memberlist_protocol::membership::accusation::AccusationOutcome;
use memberlist_protocol::membership::table::Change;
use memberlist_protocol::membership::{Accusation, Evidence, Member, MemberState, Name, NodeId};

use crate::context::actor_messages::{ToDetector, ToState};
use crate::metrics::{Counters, increment};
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
    PeerState,
    /// The update came from the application on this node.
    Application,
    /// The update was triggered by a timer.
    Timer,
}

impl UpdateSource {
    /// Returns the source of the updates that an inbox message causes.
    pub(super) fn of(message: &ToState) -> Self {
        match message {
            ToState::Alive { .. } => Self::Alive,
            ToState::Accuse(probe) => Self::Probe(probe.probed),
            ToState::Update { .. } | ToState::Leave { .. } => Self::Application,
            _ => Self::Gossip,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Alive | Self::Gossip => "gossip",
            Self::Probe(_) => "own probe",
            Self::PeerState => "state of a peer",
            Self::Application => "user",
            Self::Timer => "time",
        }
    }
}

/// The start of an unresolved suspicion. Used for the metrics on how long suspicions last.
#[derive(Clone, Copy, Debug)]
pub(super) struct SuspicionStart {
    suspected_at: Instant,
    /// The start time of the failed probe, if this node sent the probe.
    probed_at: Option<Instant>,
}

/// Maximum number of concurrent suspicions whose duration is measured. The limit bounds memory use.
const MAX_TIMED_SUSPICIONS: usize = 4096;

impl MembershipState {
    /// Counts a change in the metrics. If the change ends a suspicion, records the suspicion's duration.
    pub(super) fn measure_change(
        &mut self,
        change: &Change,
        source: UpdateSource,
        counters: &Counters,
        now: Instant,
    ) {
        let (member, duration_histogram) = match change {
            // An unreachable host is not counted as a suspicion.
            Change::Suspected { why, .. } if why.evidence.is_silence() => return,
            Change::Suspected { member, .. } => {
                increment(&counters.msg_suspect);
                self.start_timing_suspicion(member, source, counters, now);
                return;
            }
            Change::Refuted(member) => {
                increment(&counters.refuted_by_others);
                (member, &counters.suspicion_refuted)
            }
            Change::Left { member, .. } => {
                increment(&counters.msg_dead);
                (member, &counters.suspicion_left)
            }
            Change::Dead { member, .. } => {
                increment(&counters.msg_dead);
                (member, &counters.suspicion_dead)
            }
            _ => return,
        };

        let Some(start) = self.suspicion_starts.remove(member.name()) else { return };
        duration_histogram.observe(now.saturating_duration_since(start.suspected_at));
        if member.state == MemberState::Dead
            && let Some(probed_at) = start.probed_at
        {
            counters.detection.observe(now.saturating_duration_since(probed_at));
        }
    }

    fn start_timing_suspicion(
        &mut self,
        member: &Member,
        source: UpdateSource,
        counters: &Counters,
        now: Instant,
    ) {
        if self.suspicion_starts.len() >= MAX_TIMED_SUSPICIONS {
            return;
        }

        let probed_at = match source {
            UpdateSource::Probe(probed_at) => Some(probed_at),
            _ => None,
        };
        let start = SuspicionStart { suspected_at: now, probed_at };
        let previous = self.suspicion_starts.insert(member.id.shared_name().clone(), start);

        if let Some(previous) = previous {
            // The member refuted the previous suspicion, but this node missed the refutation.
            increment(&counters.refuted_by_others);
            counters.suspicion_refuted.observe(now.saturating_duration_since(previous.suspected_at));
        }
    }
}

impl NodeState {
    /// Logs a membership change and adds it to the suspicion history. If a member has joined or has refuted a
    /// suspicion, also notifies FailureDetector.
    pub(super) fn report_change(&self, change: &Change, member_count: usize, now: Instant) {
        let node = &self.node;
        let source = self.source.get().name();
        // Logs the fields that all changes have in common, followed by the given fields and message.
        macro_rules! log_change {
            ($id:expr, $($fields:tt)+) => {
                log!(node.core, LogLine::Change, info, member = %logs::node($id), source, $($fields)+)
            };
        }

        match change {
            Change::Joined(member) => {
                self.log_joined(member);
                let name = member.id.shared_name().clone();
                node.shared.push_update(ToDetector::Newcomer { name, members: member_count });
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
                self.count_accuser(why);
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
                let by = logs::name(&why.by);
                let confirmed_by = logs::names(&why.confirmed_by);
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

    /// Counts a suspicion under the node that has raised it.
    fn count_accuser(&self, accusation: &Accusation) {
        let view = self.node.core.view.borrow();
        let is_own = view.local().name() == &*accusation.by;
        let is_from_member = view.get(&accusation.by).is_some();
        self.node.core.counters.accusers.count(accusation, is_own, is_from_member);
    }

    pub(super) fn log_joined(&self, member: &Member) {
        let id = logs::node(&member.id);
        let source = self.source.get().name();
        log!(
            self.node.core, LogLine::Change, info, member = %id, source, addr = %member.addr,
            incarnation = member.incarnation, "joined"
        );
    }

    /// Logs that this node has refuted a suspicion.
    pub(super) fn report_own_suspicion(&self, accuser: &Name, evidence: Evidence) {
        let by = logs::name(accuser);
        log!(self.node.core, LogLine::Suspected, info, %by, %evidence, "a peer suspected this node; refuting");
    }

    /// Reports that peers have declared this node dead, and makes a flapping node pause its work. Does nothing if
    /// `id` is not this node. A death is reported once per incarnation, even if this node has already refuted
    /// a suspicion in that incarnation.
    ///
    /// `accusation` has the member that declared this node dead, and its evidence. It is `None` if the report came
    /// from a push/pull, because a full membership state does not include that information.
    pub(super) fn report_if_own_death(
        &self,
        id: &NodeId,
        incarnation: u32,
        accusation: Option<(&Name, Evidence)>,
    ) {
        let is_about_self = {
            let view = self.node.core.view.borrow();
            view.local().id == *id && !view.local().state.is_gone()
        };
        if !is_about_self || incarnation <= self.last_dead_incarnation.get() {
            return;
        }
        self.last_dead_incarnation.set(incarnation);

        let (accuser, evidence) = accusation.unzip();
        // Evidence is full if other peers have confirmed the failure, or a connection was refused. Weaker evidence may
        // be due to the accuser or its network.
        let may_be_conclusive = evidence.is_none_or(Evidence::is_full);
        if may_be_conclusive {
            self.doubt_contact_if_flapping();
        }

        log!(
            self.node.core,
            LogLine::DeclaredDead,
            warn[Reconnected],
            by = accuser.map(|name| display(logs::name(name))),
            evidence = evidence.map(display),
            source = self.source.get().name(),
            "peers declared this node dead; refuting (possible causes: process pause, overload, \
                partition)"
        );
        self.node.was_declared_dead.set(true);
    }

    /// Counts the membership update in an inbox message for the test hooks.
    pub(super) fn count_message_for_tests(&self, message: &ToState) {
        let (kind, id) = match message {
            ToState::Alive { alive, .. } => ("alive", &alive.id),
            ToState::Suspect(suspect) => ("suspect", &suspect.id),
            ToState::Dead(dead) if dead.is_left() => ("left", &dead.id),
            ToState::Dead(dead) => ("dead", &dead.id),
            ToState::Accuse(probe) => ("accuse", &probe.id),
            _ => return,
        };
        self.count_update_for_tests(kind, id);
    }

    /// Counts a membership update for the test hooks. Updates are grouped by the state that the member `id`
    /// currently has in the local table, such as alive or suspect.
    pub(super) fn count_update_for_tests(&self, kind: &'static str, id: &NodeId) {
        self.node.core.hooks.count_update(kind, || {
            let state = self.state.borrow();
            match state.members.members().get(id.name()) {
                None => "unknown",
                Some(record) if record.id != *id => "another run",
                Some(record) if record.id == state.members.local().id => "self",
                Some(record) => match record.state {
                    MemberState::Alive => "alive",
                    MemberState::Suspect => "suspect",
                    MemberState::Dead => "dead",
                    MemberState::Left => "left",
                },
            }
        });
    }
}

/// Describes a change in one line, for test traces.
pub(super) fn describe_change(change: &Change) -> String {
    match change {
        Change::Joined(member) => format!("joined {} {}", member.id, member.incarnation),
        Change::Updated { member, .. } => format!("updated {} {}", member.id, member.incarnation),
        Change::Suspected { member, why } if why.evidence.is_silence() => {
            format!("unreachable {} {} by {} {:?}", member.id, member.incarnation, why.by, why.evidence)
        }
        Change::Suspected { member, why } => {
            format!("suspected {} {} by {} {:?}", member.id, member.incarnation, why.by, why.evidence)
        }
        Change::Refuted(member) => format!("refuted {} {}", member.id, member.incarnation),
        Change::Left { member, why } => {
            format!("left {} {} by {} {:?}", member.id, member.incarnation, why.by, why.evidence)
        }
        Change::Dead { member, why: Accusation { by, confirmed_by, evidence, .. } } => {
            format!("dead {} {} by {by} {confirmed_by:?} {:?}", member.id, member.incarnation, evidence)
        }
        Change::Reaped(id) => format!("reaped {id}"),
        Change::Conflict { kept, other } => format!("conflict {} {other}", kept.id),
    }
}
