//! Delays singletons, scheduled jobs and keyed actors until the node has joined the cluster. Before it has
//! joined, the node cannot know whether a peer does the same work.

use actix_memberlist::Cluster;
use actix_memberlist::discover::JoinState;
use actix_memberlist::internal::{Decision, LogCause, join_decision, may_take_work};

/// Decides whether the node may take work, and logs the reason while the node has not joined.
#[derive(Default)]
pub(crate) struct JoinGate {
    /// The decision that was logged last. It is cleared when the node may take work.
    logged: Option<Decision>,
}

impl JoinGate {
    /// Returns whether the node may take the work called `name` now. If not, logs each new reason.
    pub(crate) fn is_open(&mut self, node: &Cluster, name: &str) -> bool {
        // In this order, a join between the two reads cannot look like a node that has left.
        let decision = join_decision(node);
        let state = node.join_state();
        if may_take_work(node) && !matches!(state, JoinState::Unreachable { .. } | JoinState::Left) {
            self.logged = None;
            return true;
        }

        if self.logged != Some(decision) {
            self.logged = Some(decision);
            let view = node.view();
            log_decision(decision, view.local().name(), name, &state);
        }
        false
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
    }
}
