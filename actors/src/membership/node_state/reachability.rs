//! Detects and reports that packets from peers do not reach this node.
//!
//! Such a node can still send. Its peers declare it dead, it refutes that, and the cycle repeats. The node concludes
//! that it is unreachable if no probe arrives for some time after it was declared dead.

use std::time::Instant;

use memberlist_protocol::membership::accusation::AccusationOutcome;
use memberlist_protocol::membership::{Accusation, Name, NodeId};

use crate::runtime::clock;

use super::{MembershipState, NodeState};

impl NodeState {
    /// Records that peers suspect this node of having failed. `id` is the suspected node, and the call does
    /// nothing if `id` is not this node.
    pub(super) fn note_if_self_suspected(&self, id: &NodeId, now: Instant) {
        let mut state = self.state.borrow_mut();
        if *id == state.members.local().id && !state.members.is_leaving() {
            state.reachability.suspected(now);
        }
    }

    /// Records that the member `accuser` has declared this node dead. `id` is the node that was declared dead, and
    /// the call does nothing if `id` is not this node.
    pub(super) fn note_if_self_declared_dead(&self, id: &NodeId, accuser: &Name, now: Instant) {
        let mut state = self.state.borrow_mut();
        if *id == state.members.local().id && !state.members.is_leaving() {
            state.reachability.denied(accuser, now);
        }
    }

    /// Makes a flapping node pause its work after it was declared dead. A node is flapping if it has had to refute
    /// many suspicions recently. Its own probes succeed, so it would not notice that peers have taken over its work.
    ///
    /// Any other node relies on its own probes, so that a broken peer cannot interrupt it by declaring it dead.
    pub(super) fn doubt_contact_if_flapping(&self) {
        let core = &self.node.core;
        let now = clock::now();
        let table = &self.state.borrow().members;
        if table.may_be_flapping(now) {
            let member_count = table.members().present();
            core.contact.doubt(now, &core.config, member_count);
        }
    }

    /// Checks whether this node is reachable after peers have suspected it or declared it dead. The node is
    /// reachable if any peer's probe has arrived since then. Reports when this node becomes unreachable, and
    /// when it becomes reachable again.
    pub(super) fn check_reachability(&self, now: Instant) {
        let node = &self.node;
        // Clear the flag even if this node is not accused, so that an old probe does not count for a later accusation.
        let was_probed = node.core.contact.take_probed();
        let MembershipState { members, reachability, .. } = &mut *self.state.borrow_mut();
        let is_accused = !reachability.is_calm();
        if !is_accused {
            return;
        }

        // No peer probes a node that has left, so the check ends as if a probe had arrived.
        if members.is_leaving() {
            reachability.probed();
            node.joining.attempts.forget_missing_probes();
            return;
        }

        let local_id = &members.local().id;
        if was_probed {
            let was_unreachable = reachability.probed();
            if was_unreachable {
                node.shared.history().refuted(local_id, now);
                node.joining.attempts.set_missing_probes(&node.core, None);
            }
        } else {
            let has_become_unreachable = reachability.on_time(now);
            if has_become_unreachable {
                self.report_unreachable(local_id, reachability.witnesses(), now);
            }
        }
    }

    /// Reports that this node is unreachable. `accusers` are the peers that have declared it dead.
    fn report_unreachable(&self, local_id: &NodeId, accusers: &[Name], now: Instant) {
        let node = &self.node;
        let Some((first_accuser, other_accusers)) = accusers.split_first() else { return };

        let port = node.local.endpoint.local_addr().port();
        let accusation = Accusation {
            by: first_accuser.clone(),
            confirmed_by: other_accusers.to_vec(),
            evidence: node.joining.unreachable_address(port),
            at: now,
        };
        node.shared.history().note(local_id, &accusation, AccusationOutcome::Open);
        node.joining.attempts.set_missing_probes(&node.core, Some(accusation));
    }
}
