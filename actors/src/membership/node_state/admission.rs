//! Merges a member's record into the table, after asking the application to admit the member if necessary.
//!
//! NodeState never waits for the application. It stores the record, sends the request through Delegates, and merges
//! the record again when the decision arrives as a message.

use std::time::Instant;

use memberlist_protocol::membership::admission::{Admission, PendingNewcomer};
use memberlist_protocol::membership::table::UpdateDropReason;
use memberlist_protocol::membership::{MemberState, NodeId};
use memberlist_protocol::wire::message::Remembered;

use crate::context::actor_messages::{AdmissionOrigin, ToDelegates};
use crate::public_types::Admit;
use crate::runtime::{LogLine, log, logs};
use crate::security::mismatch::refused_old_member;

use super::NodeState;

impl NodeState {
    /// Applies a member's record from an alive message or from a peer's state.
    ///
    /// If the application controls admission, a record that introduces a new member is deferred until the
    /// application admits that member. `admitted_node` has already been admitted, so its record is not deferred.
    ///
    /// If `is_quiet` is true, a member's join is not gossiped.
    pub(super) fn merge_record(
        &self,
        record: Remembered,
        is_quiet: bool,
        admitted_node: Option<&NodeId>,
        now: Instant,
    ) {
        if record.state == MemberState::Dead {
            self.report_if_own_death(&record.alive.id, record.alive.incarnation, None);
        }

        let decision = match self.decide(|members, rng| members.merge(&record, now, rng)) {
            Ok(decision) => decision,
            Err(reason) => {
                self.node.core.counters.count_drop(reason);
                let is_too_old = self.node.core.config.wire.is_too_old(record.alive.versions);
                if reason == UpdateDropReason::Incompatible && is_too_old {
                    refused_old_member(&self.node.core, &record.alive.id, record.alive.addr);
                }
                return;
            }
        };

        let has_admission_control = self.node.has_admission_control;
        if has_admission_control
            && let Some(new_member) = decision.introduces()
            && admitted_node != Some(&new_member.id)
        {
            let request = Admit::Member(new_member.clone());
            self.request_admission(record, is_quiet, request, now);
            return;
        }

        let decision = if is_quiet { decision.without_joins() } else { decision };
        self.carry_out(decision, now);
    }

    /// Asks the application to admit a new member. Does nothing if an admission request for that member is
    /// pending. Also does nothing if the application has already rejected the member.
    fn request_admission(&self, record: Remembered, is_quiet: bool, request: Admit, now: Instant) {
        let node = &self.node;
        let name = record.alive.id.shared_name().clone();
        // Delegates enforces the application's timeout. This longer timeout covers a failure of Delegates
        // itself.
        let deadline = now + 2 * node.core.config.question_limit();

        let admission = self.state.borrow_mut().admission.request(record, is_quiet, deadline, now);
        match admission {
            Admission::Ask(number) => {
                let requester = AdmissionOrigin::State { name, number };
                node.shared.command(ToDelegates::Admit { request, asker: requester });
            }
            Admission::Asked => node.core.counters.count_drop(UpdateDropReason::Asked),
            Admission::Refused => node.core.counters.count_drop(UpdateDropReason::Vetoed),
            Admission::Crowded => node.core.counters.count_drop(UpdateDropReason::GateCrowded),
        }
    }

    /// Applies the application's decision on whether to admit the new member `name`.
    pub(super) fn on_admission_decision(
        &self,
        name: &str,
        request_number: u64,
        decision: Result<(), String>,
        now: Instant,
    ) {
        let pending = self.state.borrow_mut().admission.answer(name, request_number, decision.is_ok(), now);
        let Some(PendingNewcomer { news: record, quiet: is_quiet, .. }) = pending else { return };

        let id = record.alive.id.clone();
        match decision {
            Ok(()) => self.merge_record(record, is_quiet, Some(&id), now),
            Err(reason) => {
                self.node.core.counters.count_drop(UpdateDropReason::Vetoed);
                log!(
                    self.node.core, LogLine::Vetoed, info, member = %logs::node(&id), reason,
                    "application refused to admit a node"
                );
            }
        }
    }
}
