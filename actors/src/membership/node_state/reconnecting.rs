//! Reconnects to missing members after a partition, one attempt at a time.
//!
//! An attempt goes to a dead member or to a seed address. It usually pings the target first, then waits for a random
//! delay, and then runs a push/pull.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Instant;

use memberlist_protocol::membership::{Name, NodeId};
use memberlist_protocol::sync::reconnect::{ReconnectAttempt, ReconnectMethod, ReconnectTarget};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::NodeState;
use crate::context::actor_messages::{AfterPing, JoinFailure, PushPull, ToDetector, ToTransport};
use crate::joining::lookup;
use crate::membership::context::MembershipContext;
use crate::metrics::increment;
use crate::runtime::{LogLine, log, logs};

impl NodeState {
    /// Starts a reconnect attempt if one is due.
    pub(super) fn reconnect_if_due(&self, now: Instant) {
        let Some(attempt) = self.next_reconnect_attempt(now) else { return };
        increment(&self.node.core.counters.heal_attempts);

        let token = self.state.borrow().reconnect_token.clone();
        let node = self.node.clone();
        self.node.local.spawn("heal", async move {
            let _token = token;
            let has_reconnected = try_reconnect(&node, attempt).await;
            if has_reconnected {
                increment(&node.core.counters.heals);
            }
        });
    }

    /// Returns the attempt that is due, if any. While an earlier attempt is in progress, postpones the next one.
    fn next_reconnect_attempt(&self, now: Instant) -> Option<ReconnectAttempt> {
        let mut state = self.state.borrow_mut();
        if state.reconnect.due().is_none_or(|due| now < due) {
            return None;
        }

        let rng = &mut *self.node.local.rng.borrow_mut();
        let is_in_progress = Rc::strong_count(&state.reconnect_token) > 1;
        if is_in_progress {
            state.reconnect.wait(now, rng);
            return None;
        }

        let view = state.members.view();
        state.reconnect.on_time(&view, || self.node.joining.seeds().clone(), now, rng)
    }
}

/// Tries once to reconnect to a missing member, and returns whether that succeeded. Most attempts end before the
/// push/pull starts: either the member does not respond, or it has become alive again in the meantime.
async fn try_reconnect(node: &MembershipContext, attempt: ReconnectAttempt) -> bool {
    if attempt.way == ReconnectMethod::Ping
        && let ReconnectTarget::Member(name) = &attempt.whom
    {
        let has_answered = ping(node, name, attempt.addr).await;
        if !has_answered {
            return false;
        }
    }

    sleep(attempt.pause).await;
    if attempt.is_over(&node.core.view.borrow()) {
        return false;
    }

    match attempt.whom {
        ReconnectTarget::Member(name) => push_pull(node, attempt.addr, Some(name), PushPull::Heal).await,
        ReconnectTarget::Seed => reconnect_to_seed(node, attempt.addr).await,
    }
}

/// Returns whether any instance of the member `name` responds to a ping.
async fn ping(node: &MembershipContext, name: &Name, addr: SocketAddr) -> bool {
    let any_instance = NodeId::new(name.clone(), NodeId::ANY_RUN);
    let (responder, response) = oneshot::channel();
    node.shared.command(ToDetector::Ping {
        target: Box::new((any_instance, addr)),
        after_ping: Box::new(AfterPing::Report(responder)),
    });
    matches!(response.await, Ok(Ok(_)))
}

/// Looks up the current address of a seed, and joins it. Returns whether that succeeded.
async fn reconnect_to_seed(node: &MembershipContext, seed_addr: SocketAddr) -> bool {
    match lookup::resolve_seed_again(&node.joining, seed_addr).await {
        Ok(Some((addr, expected_name))) => {
            // Unlike a join, a rejoin refuses a peer that does not belong to this node's former cluster.
            let reason = if expected_name.is_some() { PushPull::Rejoin } else { PushPull::Join };
            push_pull(node, addr, expected_name, reason).await
        }
        Ok(None) => false,
        Err(failure) => {
            log_failure(node, seed_addr, failure);
            false
        }
    }
}

/// Asks Transport for a push/pull with the node at `addr`, and logs the result. Returns whether it succeeded.
async fn push_pull(
    node: &MembershipContext,
    addr: SocketAddr,
    expected_name: Option<Name>,
    reason: PushPull,
) -> bool {
    let (responder, response) = oneshot::channel();
    node.shared.command(ToTransport::Join { addr, expected_name, purpose: reason, responder });

    // No timeout here. The push/pull has its own timeouts, and a large state may take a long time.
    let Ok(result) = response.await else { return false };
    match result {
        Ok(id) => {
            let member = logs::node(&id);
            log!(node.core, LogLine::Found, info, %member, %addr, "reconnected to a missing member");
            true
        }
        Err(failure) => {
            log_failure(node, addr, failure);
            false
        }
    }
}

fn log_failure(node: &MembershipContext, addr: SocketAddr, failure: JoinFailure) {
    let error = logs::text(failure.error);
    log!(node.core, LogLine::PushPullFailed, debug, %addr, %error, "push/pull failed");
}
