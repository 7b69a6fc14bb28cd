//! Stops a node on request, after repeated panics, or when its arbiter exits.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::wire::packet::packing::Packer;

use crate::cluster::handle::{HandleContext, NodeThread};
use crate::context::NodeLocal;
use crate::joining::snapshot::SnapshotWriter;
use crate::membership::delegates::DelegatesState;
use crate::membership::node_state::MembershipState;
use crate::messaging::handlers::Handlers;
use crate::public_types::NodeEvent;
use crate::runtime::{Core, logs};
use crate::supervisor::{Ended, Supervisor};

/// How long a stopping node waits for its final events to reach subscribers.
const FINAL_EVENTS_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends this node's leave message directly to a few members. The internal actors are bypassed, because the
/// node may be stopping after those actors have failed. This is a best effort, which gives up at any obstacle.
pub(crate) fn announce_leave(local: &NodeLocal, membership: &RefCell<MembershipState>) {
    let core = &local.core;
    let Ok(membership) = membership.try_borrow() else { return };

    let mut buffer = vec![0; core.config.udp_buffer_size];
    let mut packer = Packer::body(&mut buffer).speaking(core.config.wire);
    let fits = packer.push(&membership.leave_message());
    if !fits {
        return;
    }
    let Some(body) = packer.finish() else { return };

    let Ok(mut rng) = local.rng.try_borrow_mut() else { return };
    let recipient_count = core.retransmit_limit() as usize;
    let recipients = core.random_peers(recipient_count, &mut rng);

    let mut datagram = Vec::new();
    for member in recipients {
        // The codec adds the label and the encryption, for which it needs the instance numbers of both nodes.
        let recipient_instance = Some(member.id.run());
        let wrapped = local.codec().wrap_for(
            local.run(),
            recipient_instance,
            Some(member.versions),
            &body,
            &mut datagram,
        );
        if wrapped.is_ok() {
            let _ = local.endpoint.try_send(&datagram, member.addr);
        }
    }
}

/// A guard that closes the node's queues when it is dropped. This notifies waiting callers and subscribers,
/// regardless of why the node stopped.
pub(crate) struct CloseGuard {
    node: Arc<HandleContext>,
    delegates: Rc<RefCell<DelegatesState>>,
    handlers: Rc<Handlers>,
    /// Whether [`run_until_end`] takes care of logging why the node stops. If not, the drop logs an error.
    is_reason_logged: bool,
}

impl CloseGuard {
    pub(crate) fn new(
        node: Arc<HandleContext>,
        delegates: Rc<RefCell<DelegatesState>>,
        handlers: Rc<Handlers>,
    ) -> Self {
        Self { node, delegates, handlers, is_reason_logged: false }
    }

    /// Closes the queues. A second call is harmless, so the drop calls this even after an orderly end.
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

    /// Returns whether a request to stop has arrived too late to be handled, and consumes that request.
    fn take_stop_request(&self) -> bool {
        // `enable` returns true if a notification was already waiting.
        let notified = pin!(self.node.stop.notified());
        notified.enable()
    }
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        // The guard is dropped early if the arbiter exits. That is an error, unless the node was to stop anyway.
        let is_expected = self.is_reason_logged || self.take_stop_request();
        if !is_expected {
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
    mut guard: CloseGuard,
    local: Rc<NodeLocal>,
    snapshot_writer: Option<Rc<SnapshotWriter>>,
    supervisor: Supervisor,
) {
    let reason = tokio::select! {
        biased;
        () = guard.node.stop.notified() => {
            // If this task is dropped during the wait, the guard must not report a requested stop as an error.
            guard.is_reason_logged = true;
            supervisor.stop().await;
            Ended::Stopped
        }
        reason = supervisor.ended() => reason,
    };

    local.core.logs.write_last_summaries();
    report_end(&local.core, &reason);
    // If the arbiter is gone, the guard logs that when it is dropped.
    guard.is_reason_logged = reason != Ended::ArbiterGone;

    if let Some(writer) = snapshot_writer {
        writer.write_last(&guard.node.joining).await;
    }

    // Closing the queues lets the subscribers' pumps finish.
    let mut pump_count = local.pumps.follow();
    drop(local);
    guard.close();
    if guard.node.thread == NodeThread::Dedicated {
        // Keep the thread alive while the final events are forwarded.
        let all_forwarded = pump_count.until(|count| *count == 0);
        let _ = tokio::time::timeout(FINAL_EVENTS_TIMEOUT, all_forwarded).await;
    }
}

/// Logs that the node has stopped, and publishes a panic of the supervisor.
fn report_end(core: &Core, reason: &Ended) {
    let name = core.logs.node();
    if let Ended::Panicked(panic) = reason {
        let panic = logs::text(panic);
        tracing::error!(
            node = %name, %panic,
            "the supervisor panicked; the node is stopping, and must be restarted to rejoin the \
                cluster"
        );
        core.node_events.publish(&NodeEvent::GaveUp { actor: "Supervisor" });
    }

    let view = core.view();
    let is_still_in_cluster = view.alive_count() > 1 && !view.local().state.is_gone();
    match reason {
        // The `CloseGuard` logs this case.
        Ended::ArbiterGone => {}
        Ended::Stopped if is_still_in_cluster => {
            tracing::info!(node = %name, "the node has stopped without leaving; peers will declare it dead");
        }
        _ => tracing::info!(node = %name, "the node has stopped"),
    }
}
