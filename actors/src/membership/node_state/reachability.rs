//! Detects and reports that packets from peers do not reach this node.

use std::time::Instant;

use memberlist_protocol::membership::accusation::AccusationOutcome;
use memberlist_protocol::membership::{Accusation, Name, NodeId};

use crate::runtime::clock;

use super::NodeState;

impl NodeState {
    /// Records that peers suspect this node of having failed. `id` is the suspected node, and the call does
    /// nothing if `id` is not this node.
    pub(super) fn note_suspicion(&self, id: &NodeId, now: Instant) {
        let mut state = self.state.borrow_mut();
        if *id == state.members.local().id && !state.members.is_leaving() {
            state.reachability.suspected(now);
        }
    }

    /// Records that the member `by` has declared this node dead. `id` is the node that was declared dead, and
    /// the call does nothing if `id` is not this node.
    pub(super) fn note_death(&self, id: &NodeId, by: &Name, now: Instant) {
        let mut state = self.state.borrow_mut();
        if *id == state.members.local().id && !state.members.is_leaving() {
            state.reachability.denied(by, now);
        }
    }

    /// Makes a flapping node pause its work after it was declared dead. Its own probes succeed, so it would not
    /// notice that peers have taken over. Any other node relies on its probes, so that the verdict of a broken
    /// peer cannot interrupt it.
    pub(super) fn doubt_contact_if_flapping(&self) {
        let node = &self.node;
        let now = clock::now();
        let members = &self.state.borrow().members;
        if members.may_be_flapping(now) {
            node.core.contact.doubt(now, &node.core.config, members.members().present());
        }
    }

    /// Checks whether this node is reachable after peers have suspected it or declared it dead. The node is
    /// reachable if any peer's probe has arrived since then. Reports when this node becomes unreachable, and
    /// when it becomes reachable again.
    pub(super) fn check_reachability(&self, now: Instant) {
        let node = &self.node;
        let probed = node.core.contact.take_probed();
        let mut state = self.state.borrow_mut();
        if state.reachability.is_calm() {
            return;
        }
        let id = state.members.local().id.clone();
        if state.members.is_leaving() {
            state.reachability.probed();
            node.joining.attempts.forget_missing_probes();
        } else if probed {
            if state.reachability.probed() {
                node.shared.history().refuted(&id, now);
                node.joining.attempts.set_missing_probes(&node.core, None);
            }
        } else if state.reachability.on_time(now)
            && let Some((by, confirmed_by)) = state.reachability.witnesses().split_first()
        {
            let evidence = node.joining.unreachable_address(node.local.endpoint.local_addr().port());
            let why = Accusation { by: by.clone(), confirmed_by: confirmed_by.to_vec(), evidence, at: now };
            node.shared.history().note(&id, &why, AccusationOutcome::Open);
            node.joining.attempts.set_missing_probes(&node.core, Some(why));
        }
    }
}
