//! Stops a node on request, after repeated panics, or when its arbiter exits.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::wire::packet::packing::Packer;

use crate::cluster::handle::HandleNode;
use crate::context::NodeLocal;
use crate::joining::snapshot::SnapshotWriter;
use crate::membership::delegates::DelegatesState;
use crate::membership::node_state::MembershipState;
use crate::messaging::handlers::Handlers;
use crate::public_types::NodeEvent;
use crate::runtime::logs;
use crate::supervisor::{Ended, Supervisor};

/// How long a stopping node waits for its final events to reach subscribers.
const FINAL_EVENTS_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends this node's leave message directly to a few members. The internal actors are bypassed, because the
/// node may be stopping after those actors have failed.
pub(crate) fn announce_leave(local: &Rc<NodeLocal>, state: &Rc<RefCell<MembershipState>>) {
    let Ok(state) = state.try_borrow() else { return };
    let mut buf = vec![0; local.core.config.udp_buffer_size];
    let mut packer = Packer::body(&mut buf).speaking(local.core.config.wire);
    if !packer.push(&state.leave_message()) {
        return;
    }
    let (Some(packet), Ok(mut rng)) = (packer.finish(), local.rng.try_borrow_mut()) else { return };
    let mut out = Vec::new();
    for member in local.core.random_peers(local.core.retransmit_limit() as usize, &mut rng) {
        let run = Some(member.id.run());
        if local.codec().wrap(local.run(), run, &packet, &mut out).is_ok() {
            let _ = local.endpoint.try_send(&out, member.addr);
        }
    }
}

/// A guard that closes the node's queues when it is dropped. This notifies waiting callers and subscribers,
/// regardless of why the node stopped.
pub(crate) struct CloseGuard {
    node: Arc<HandleNode>,
    delegates: Rc<RefCell<DelegatesState>>,
    handlers: Rc<Handlers>,
    /// Whether the reason why the node stopped has already been logged.
    is_reason_logged: bool,
}

impl CloseGuard {
    pub(crate) fn new(
        node: Arc<HandleNode>,
        delegates: Rc<RefCell<DelegatesState>>,
        handlers: Rc<Handlers>,
    ) -> Self {
        Self { node, delegates, handlers, is_reason_logged: false }
    }

    fn close(&self) {
        self.node.close();
        if let Ok(mut delegates) = self.delegates.try_borrow_mut() {
            delegates.close();
        }
        self.handlers.close();
        self.node.core.node_events.close(Some(NodeEvent::Stopped));
        self.node.core.link_events.close(None);
        self.node.core.pings.close(None);
    }
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        // A stop request may have arrived too late to be handled.
        if !self.is_reason_logged && !pin!(self.node.stop.notified()).enable() {
            tracing::error!(
                node = %self.node.core.logs.node(),
                "the node's actix system has stopped before the node left; peers will declare this \
                    node dead"
            );
        }
        self.close();
        self.node.done.replace(true);
    }
}

/// Waits until the node stops, logs the reason, and releases the remaining resources.
pub(crate) async fn run_until_end(
    mut closing: CloseGuard,
    local: Rc<NodeLocal>,
    snapshots: Option<Rc<SnapshotWriter>>,
    supervisor: Supervisor,
    own_thread: bool,
) {
    let ended = tokio::select! {
        biased;
        () = closing.node.stop.notified() => {
            closing.is_reason_logged = true;
            supervisor.stop().await;
            Ended::Stopped
        }
        ended = supervisor.ended() => ended,
    };
    local.core.logs.write_last_summaries();
    let name = local.core.logs.node();
    if let Ended::Panicked(panic) = &ended {
        let panic = logs::text(panic);
        tracing::error!(
            node = %name, %panic,
            "the supervisor panicked; the node is stopping, and must be restarted to rejoin the \
                cluster"
        );
        local.core.node_events.publish(&NodeEvent::GaveUp { actor: "Supervisor" });
    }
    closing.is_reason_logged = ended != Ended::ArbiterGone;
    let view = local.core.view();
    if ended == Ended::Stopped && view.alive_count() > 1 && !view.local().state.is_gone() {
        tracing::info!(node = %name, "the node has stopped without leaving; peers will declare it dead");
    } else if closing.is_reason_logged {
        tracing::info!(node = %name, "the node has stopped");
    }
    if let Some(snapshots) = snapshots {
        snapshots.write_last(&closing.node.joining).await;
    }
    let mut pumps = local.pumps.follow();
    drop(local);
    closing.close();
    if own_thread {
        // Keep the thread alive while the final events are forwarded.
        let _ = tokio::time::timeout(FINAL_EVENTS_TIMEOUT, pumps.until(|running| *running == 0)).await;
    }
}
