//! Detects and reports that packets from peers do not reach this node.

use std::time::Instant;

use memberlist_protocol::membership::accusation::AccusationOutcome;
use memberlist_protocol::membership::{Accusation, Evidence, Name, NodeId};

use crate::public_types::NodeEvent;
use crate::public_types::display::Unreachable;
use crate::runtime::{LogLine, log};

use super::{MembershipState, NodeState};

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

    /// Checks whether this node is reachable after peers have suspected it or declared it dead. The node is
    /// reachable if any peer's probe has arrived since then. Reports when this node becomes unreachable, and
    /// when it becomes reachable again.
    pub(super) fn check_reachability(&self, now: Instant) {
        let node = &self.node;
        let probed = node.contact.take_probed();
        let mut state = self.state.borrow_mut();
        if state.reachability.is_calm() {
            return;
        }
        let id = state.members.local().id.clone();
        if state.members.is_leaving() {
            state.reachability.probed();
            node.joining.attempts.set_unreachable(None);
        } else if probed {
            if state.reachability.probed() {
                node.joining.attempts.set_unreachable(None);
                node.history().refuted(&id, now);
                log!(node, LogLine::Reachable, info, "this node is reachable again");
                node.node_events.publish(&NodeEvent::Reachable);
            }
        } else if state.reachability.on_time(now)
            && let Some(why) = state.unreachable(node.endpoint.local_addr().port(), now)
        {
            node.history().note(&id, &why, AccusationOutcome::Open);
            node.joining.attempts.set_unreachable(Some(why.clone()));
            log!(
                node, LogLine::Unreachable, warn[Unreachable], addr = %state.members.local().addr,
                "this node is unreachable: {}; check the advertised address and that UDP and TCP \
                    traffic can reach it",
                Unreachable(&why)
            );
            node.node_events.publish(&NodeEvent::Unreachable { why });
        }
    }
}

impl MembershipState {
    /// Builds a report stating that peers cannot reach this node. `port` is the port on which this node
    /// listens. Returns `None` if no member has declared this node dead.
    fn unreachable(&self, port: u16, now: Instant) -> Option<Accusation> {
        let at = self.members.local().addr;
        let (by, confirmed_by) = self.reachability.witnesses().split_first()?;
        let own = self.network.host().interfaces;
        let here = own.is_empty() || own.iter().any(|one| one.ip.to_canonical() == at.ip());
        let evidence = Evidence::Unreachable { at, here, port };
        Some(Accusation { by: by.clone(), confirmed_by: confirmed_by.to_vec(), evidence, at: now })
    }
}
