//! Reconnects to missing members after a partition, one attempt at a time.

use std::rc::Rc;
use std::time::Instant;

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::reconnect::{ReconnectAttempt, ReconnectMethod, ReconnectTarget};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::NodeState;
use crate::context::actor_messages::{AfterPing, PushPull, ToDetector, ToTransport};
use crate::joining::lookup;
use crate::membership::node_state::MembershipNode;
use crate::metrics::up;
use crate::runtime::{LogLine, log, logs};

impl NodeState {
    /// Starts a reconnect attempt if one is due.
    pub(super) fn reconnect(&self, now: Instant) {
        let node = &self.node;
        let (attempt, held) = {
            let mut state = self.state.borrow_mut();
            if state.reconnect.due().is_none_or(|due| now < due) {
                return;
            }
            if Rc::strong_count(&state.attempt) > 1 {
                state.reconnect.wait(now, &mut *node.local.rng.borrow_mut());
                return;
            }
            let view = state.members.view();
            let seeds = || node.joining.seeds().clone();
            let Some(attempt) = state.reconnect.on_time(&view, seeds, now, &mut *node.local.rng.borrow_mut())
            else {
                return;
            };
            (attempt, state.attempt.clone())
        };
        up(&node.core.counters.heal_attempts);
        let shared = node.clone();
        node.local.spawn("heal", async move {
            let _held = held;
            if try_reconnect(&shared, attempt).await.is_some() {
                up(&shared.core.counters.heals);
            }
        });
    }
}

/// Tries once to reconnect to a missing member by starting a push/pull with it. Most attempts end before the
/// push/pull starts: either the member does not answer, or it has become alive again in the meantime.
async fn try_reconnect(node: &Rc<MembershipNode>, attempt: ReconnectAttempt) -> Option<()> {
    let addr = attempt.addr;
    if let (ReconnectMethod::Ping, ReconnectTarget::Member(name)) = (attempt.way, &attempt.whom) {
        let (reply, answer) = oneshot::channel();
        node.shared.command(ToDetector::Ping {
            target: Box::new((NodeId::new(name.clone(), NodeId::ANY_RUN), addr)),
            then: Box::new(AfterPing::Report(reply)),
        });
        answer.await.ok()?.ok()?;
    }
    sleep(attempt.pause).await;
    if attempt.is_over(&node.core.view.borrow()) {
        return None;
    }
    let sought = match attempt.whom {
        ReconnectTarget::Member(name) => Ok((addr, Some(name), PushPull::Heal)),
        ReconnectTarget::Seed => {
            lookup::resolve_seed_again(&node.joining, addr).await.transpose()?.map(|(addr, whom)| {
                let why = if whom.is_some() { PushPull::Rejoin } else { PushPull::Join };
                (addr, whom, why)
            })
        }
    };
    let (addr, answer) = match sought {
        Ok((addr, whom, why)) => {
            let (reply, answer) = oneshot::channel();
            node.shared.command(ToTransport::Join { addr, whom, why, reply });
            // No timeout here. The push/pull has its own timeouts, and a large state may take a long time.
            (addr, answer.await.ok()?)
        }
        Err(error) => (addr, Err(error)),
    };
    match answer {
        Ok(id) => {
            let member = logs::node(&id);
            log!(node.core, LogLine::Found, info, %member, %addr, "reconnected to a missing member");
            Some(())
        }
        Err(failure) => {
            let error = logs::text(failure.error);
            log!(node.core, LogLine::PushPullFailed, debug, %addr, %error, "push/pull failed");
            None
        }
    }
}
