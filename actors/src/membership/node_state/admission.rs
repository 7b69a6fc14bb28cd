//! Applies membership updates, and asks the application to admit joining nodes.

use std::time::Instant;

use memberlist_protocol::membership::admission::Admission;
use memberlist_protocol::membership::table::UpdateDropReason;
use memberlist_protocol::membership::{MemberState, NodeId};
use memberlist_protocol::wire::message::Remembered;

use crate::context::actor_messages::{AdmissionOrigin, ToDelegates};
use crate::public_types::Admit;
use crate::runtime::{LogLine, log, logs};

use super::NodeState;

impl NodeState {
    /// Counts a membership update for the test hooks. Updates are grouped by the state that the member `id`
    /// currently has in the local table, such as alive or suspect.
    pub(super) fn count_update(&self, kind: &'static str, id: &NodeId) {
        self.node.core.hooks.count_update(kind, || {
            let state = self.state.borrow();
            match state.members.roster().get(id.name()) {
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

    /// Applies a membership update.
    ///
    /// If the application controls admission, an update that introduces a new member is deferred until the
    /// application admits that member. `admitted` names a node that has already been admitted, so its update
    /// is not deferred.
    ///
    /// If `quiet` is true, a member's join is not gossiped.
    pub(super) fn apply(&self, update: Remembered, quiet: bool, admitted: Option<&NodeId>, now: Instant) {
        if update.state == MemberState::Dead {
            self.report_own_death(&update.alive.id, update.alive.incarnation, None);
        }
        match self.decide(|members, rng| members.merge(&update, now, rng)) {
            Ok(decision) => match decision.introduces() {
                Some(member) if self.node.gated && admitted != Some(&member.id) => {
                    let question = Admit::Member(member.clone());
                    self.request_admission(update, quiet, question, now);
                }
                _ if quiet => self.carry_out(decision.without_joins(), now),
                _ => self.carry_out(decision, now),
            },
            Err(ignored) => self.node.core.counters.drop(ignored),
        }
    }

    /// Asks the application to admit a new member. Does nothing if an admission request for that member is
    /// pending. Also does nothing if the application has already rejected the member.
    pub(super) fn request_admission(&self, update: Remembered, quiet: bool, question: Admit, now: Instant) {
        let node = &self.node;
        let name = update.alive.id.shared_name().clone();
        // Delegates enforces the application's timeout. This longer timeout covers a failure of Delegates
        // itself.
        let until = now + 2 * node.core.config.question_limit();
        let admission = self.state.borrow_mut().admission.request(update, quiet, until, now);
        match admission {
            Admission::Ask(number) => {
                let asker = AdmissionOrigin::State { name, number };
                node.shared.command(ToDelegates::Admit { question, asker });
            }
            Admission::Asked => node.core.counters.drop(UpdateDropReason::Asked),
            Admission::Refused => node.core.counters.drop(UpdateDropReason::Vetoed),
            Admission::Crowded => node.core.counters.drop(UpdateDropReason::GateCrowded),
        }
    }

    /// Applies the application's decision on whether to admit the new member `name`.
    pub(super) fn admitted(&self, name: &str, number: u64, verdict: Result<(), String>, now: Instant) {
        let waited = self.state.borrow_mut().admission.answer(name, number, verdict.is_ok(), now);
        let Some(waited) = waited else { return };
        let id = waited.news.alive.id.clone();
        match verdict {
            Ok(()) => self.apply(waited.news, waited.quiet, Some(&id), now),
            Err(reason) => {
                self.node.core.counters.drop(UpdateDropReason::Vetoed);
                log!(
                    self.node.core, LogLine::Vetoed, info, member = %logs::node(&id), reason,
                    "application refused to admit a node"
                );
            }
        }
    }
}
