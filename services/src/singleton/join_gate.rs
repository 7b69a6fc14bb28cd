//! Delays jobs and keyed actors until the node has joined the cluster. Before it has joined, the node cannot
//! know whether a peer does the same work.

use std::time::{Duration, Instant};

use actix_memberlist::internal::now;
use actix_memberlist::{Cluster, JoinError, JoinState, Refusal};

/// How long a node waits for unreachable seeds before it takes work anyway. The wait is limited because
/// the first node of a cluster has no running seeds.
const UNREACHABLE_SEEDS_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    Joining,
    Refused,
    SeedsUnreachable,
    /// The wait for unreachable seeds has timed out.
    TimedOut,
    NotAMember,
}

#[derive(Default)]
pub(crate) struct JoinGate {
    waiting_since: Option<Instant>,
    logged: Option<Obstacle>,
}

impl JoinGate {
    /// Returns whether the node may take the work called `name` now. If the node must wait, the reason is logged whenever it
    /// changes.
    pub(crate) fn is_open(&mut self, node: &Cluster, name: &str) -> bool {
        let state = node.join_state();
        if state.is_ready() {
            *self = Self::default();
            return true;
        }
        let waited = now() - *self.waiting_since.get_or_insert_with(now);
        let obstacle = match &state {
            JoinState::Joining => Obstacle::Joining,
            JoinState::Alone { .. } if refusal(&state).is_some() => Obstacle::Refused,
            JoinState::Alone { .. } if waited < UNREACHABLE_SEEDS_TIMEOUT => Obstacle::SeedsUnreachable,
            JoinState::Alone { .. } => Obstacle::TimedOut,
            _ => Obstacle::NotAMember,
        };
        if self.logged.replace(obstacle) != Some(obstacle) {
            log(obstacle, node.view().local().name(), name, &state);
        }
        obstacle == Obstacle::TimedOut
    }
}

fn log(obstacle: Obstacle, node: &str, name: &str, state: &JoinState) {
    match obstacle {
        Obstacle::Joining | Obstacle::SeedsUnreachable => {
            tracing::info!(node, name, "taking no work until this node has joined");
        }
        Obstacle::Refused => {
            let error = refusal(state).map(ToString::to_string);
            tracing::warn!(node, name, error, "taking no work because the cluster refuses this node");
        }
        Obstacle::TimedOut => {
            tracing::warn!(
                node,
                name,
                "taking work although no seed is reachable; another node may do the same work"
            );
        }
        Obstacle::NotAMember => {
            tracing::info!(node, name, "taking no work because this node is not a member")
        }
    }
}

/// Returns the join error if a running seed has rejected this node. Always returns `None` if the node has
/// joined successfully before.
pub(crate) fn refusal(state: &JoinState) -> Option<&JoinError> {
    let JoinState::Alone { failed, was_joined: false } = state else { return None };
    failed.iter().map(|(_, error)| error).find(|error| match error {
        JoinError::Refused(refusal) => *refusal != Refusal::NotMe,
        // Peers with a different key, cluster label or certificate cause these errors.
        JoinError::NoAnswer(_) | JoinError::Garbled(..) | JoinError::Tls(..) => true,
        _ => false,
    })
}
