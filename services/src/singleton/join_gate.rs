//! Delays singletons, scheduled jobs and keyed actors until the node has joined the cluster. Before it has
//! joined, the node cannot know whether a peer does the same work.

use actix_memberlist::Cluster;
use actix_memberlist::discover::JoinState;
use actix_memberlist::internal::{Decision, LogCause, is_barred_from_work, join_decision};

/// Decides whether the node may take work, and logs the reason while the node has not joined.
#[derive(Default)]
pub(crate) struct JoinGate {
    /// The decision that was logged last. It is cleared when the node is ready.
    logged: Option<Decision>,
}

impl JoinGate {
    /// Returns whether the node may take the work called `name` now. While the node is not ready, the reason is
    /// logged whenever it changes.
    pub(crate) fn is_open(&mut self, node: &Cluster, name: &str) -> bool {
        // In this order, a join between the two reads cannot look like a node that has left.
        let decision = join_decision(node);
        let state = node.join_state();
        if state.is_ready() && !is_barred_from_work(node) {
            self.logged = None;
            return true;
        }

        if self.logged != Some(decision) {
            self.logged = Some(decision);
            let view = node.view();
            log_decision(decision, view.local().name(), name, &state);
        }
        decision.allows_work() && !matches!(state, JoinState::Unreachable { .. } | JoinState::Left)
    }
}

fn log_decision(decision: Decision, node: &str, name: &str, state: &JoinState) {
    match (decision, state) {
        (Decision::Found(_), _) | (_, JoinState::Unreachable { .. } | JoinState::Left) => {
            tracing::info!(%node, name, "taking no work because this node is not a member");
        }
        (Decision::Searching, _) => tracing::info!(%node, name, "taking no work until this node has joined"),
        (Decision::Refused, _) => {
            tracing::warn!(
                name: LogCause::Joining.event_name(), %node, name, error = %state,
                "taking no work because a seed refuses this node or its peers"
            );
        }
        (Decision::GaveUp, _) => {
            tracing::warn!(
                %node,
                name,
                "taking work although no seed is reachable, or too few are; another node may do the same work"
            );
        }
    }
}
