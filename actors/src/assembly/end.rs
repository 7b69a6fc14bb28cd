//! The end of a node: on request, by a panic of its actors, or together with the thread that it ran on.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::wire::packet::packing::Packer;

use crate::api::handle::HandleNode;
use crate::handlers::Handlers;
use crate::joining::snapshot::SnapshotWriter;
use crate::node_context::NodeLocal;
use crate::public_types::NodeEvent;
use crate::runtime::logs;
use crate::supervisor::{Ended, Supervisor};
use crate::{delegates, node_state};

/// The time that the last events of a stopping node have to reach their subscribers.
const LAST_EVENTS: Duration = Duration::from_secs(1);

/// Sends the leave message to some members directly. The actors are not involved, since they may be the cause of the end.
pub(crate) fn announce_leave(node: &Rc<NodeLocal>, state: &Rc<RefCell<node_state::MembershipState>>) {
    let Ok(state) = state.try_borrow() else { return };
    let mut buf = vec![0; node.config.udp_buffer_size];
    let mut packer = Packer::body(&mut buf).speaking(node.config.wire);
    if !packer.push(&state.leave_message()) {
        return;
    }
    let (Some(packet), Ok(mut rng)) = (packer.finish(), node.rng.try_borrow_mut()) else { return };
    let mut out = Vec::new();
    for member in node.some_others(node.retransmit_limit() as usize, &mut rng) {
        let run = Some(member.id.run());
        if node.codec().wrap(node.run(), run, &packet, &mut out).is_ok() {
            let _ = node.endpoint.try_send(&out, member.addr);
        }
    }
}

/// A guard that closes the queues to callers and subscribers when the node ends, in whatever way.
pub(crate) struct Closing {
    node: Arc<HandleNode>,
    delegates: Rc<RefCell<delegates::DelegatesState>>,
    handlers: Rc<Handlers>,
    /// A flag that the log has the reason for the end.
    explained: bool,
}

impl Closing {
    pub(crate) fn new(
        node: Arc<HandleNode>,
        delegates: Rc<RefCell<delegates::DelegatesState>>,
        handlers: Rc<Handlers>,
    ) -> Self {
        Self { node, delegates, handlers, explained: false }
    }

    fn close(&self) {
        self.node.close();
        if let Ok(mut delegates) = self.delegates.try_borrow_mut() {
            delegates.close();
        }
        self.handlers.close();
        self.node.node_events.close(Some(NodeEvent::Stopped));
        self.node.link_events.close(None);
        self.node.pings.close(None);
    }
}

impl Drop for Closing {
    fn drop(&mut self) {
        // A request to stop may have come too late to be handled.
        if !self.explained && !pin!(self.node.stop.notified()).enable() {
            tracing::error!(
                node = %self.node.logs.node(),
                "the actix system that the node ran on has ended, and the node with it, without a leave: the others will \
                 hold it for dead"
            );
        }
        self.close();
        self.node.done.replace(true);
    }
}

/// Waits for the end of the node, logs its reason, and closes what is left.
pub(crate) async fn run_until_end(
    mut closing: Closing,
    node: Rc<NodeLocal>,
    snapshots: Option<Rc<SnapshotWriter>>,
    supervisor: Supervisor,
    own_thread: bool,
) {
    let ended = tokio::select! {
        biased;
        () = closing.node.stop.notified() => {
            closing.explained = true;
            supervisor.stop().await;
            Ended::Stopped
        }
        ended = supervisor.ended() => ended,
    };
    node.logs.write_last_summaries();
    let name = node.logs.node();
    if let Ended::Panicked(panic) = &ended {
        let panic = logs::text(panic);
        tracing::error!(
            node = %name, %panic,
            "the supervisor panicked: the node stops. It is no member any more until it is started again"
        );
        node.node_events.publish(&NodeEvent::GaveUp { actor: "Supervisor" });
    }
    closing.explained = ended != Ended::ArbiterGone;
    let view = node.view();
    if ended == Ended::Stopped && view.alive_count() > 1 && !view.local().state.is_gone() {
        tracing::info!(node = %name, "the node has stopped without a leave: the others will hold it for dead");
    } else if closing.explained {
        tracing::info!(node = %name, "the node has stopped");
    }
    if let Some(snapshots) = snapshots {
        snapshots.write_last(&closing.node).await;
    }
    let mut pumps = node.pumps.follow();
    drop(node);
    closing.close();
    if own_thread {
        // The forwarding tasks of the last events need the thread.
        let _ = tokio::time::timeout(LAST_EVENTS, pumps.until(|running| *running == 0)).await;
    }
}
