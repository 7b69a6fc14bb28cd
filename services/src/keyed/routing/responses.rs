//! Sends the outcome of a request from the key's host to the caller. The outcome travels either in the response to
//! the request, or later in a separate [`Answer`] message.

use std::sync::Arc;
use std::time::Instant;

use actix_memberlist::internal::{
    CallResponder, begin_transfer, report_lost_response, spawn, unlogged, with_view,
};
use actix_memberlist::{Cluster, NodeId, Peer, PeerMessage, SendError, WeakCluster};
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::messages::{Answer, Outcome, Reply};
use super::queue::{Load, Outlet};

/// The memory of a task that waits to send an answer, in bytes.
const TASK_BYTES: usize = 512;

/// The way in which a host responds to a request.
pub(crate) enum Admission {
    /// The request was rejected, or its actor has responded immediately.
    Done(Outcome),
    /// The host responds when the outcome is known.
    Held(Arc<Outlet>, Arc<Load>),
    /// Like `Held`, for an actor on a worker thread. The host's own thread must send the response, because the
    /// node delivers further requests on the thread from which a handler's first response comes.
    HeldForWorker(Arc<Outlet>, Arc<Load>),
    /// The host responds that the outcome will arrive later in an [`Answer`].
    Deferred,
}

impl Admission {
    #[inline]
    pub(crate) fn respond<M: PeerMessage>(self, responder: CallResponder<'_, Reply<M>>) {
        let response = |outcome| Reply { outcome, of: None };
        match self {
            Self::Done(outcome) => responder.send(response(Some(outcome))),
            Self::Held(outlet, load) => {
                load.held.fetch_add(1);
                let responder = responder.into_owned();
                outlet.connect(move |outcome| {
                    load.held.fetch_sub(1);
                    responder.send(response(Some(outcome)));
                });
            }
            Self::HeldForWorker(outlet, load) => {
                load.held.fetch_add(1);
                let responder = responder.into_owned();
                let (sender, receiver) = oneshot::channel();
                outlet.connect(move |outcome| {
                    let _ = sender.send(outcome);
                });

                // The task must outlive the host, which refuses its queued requests when it is dropped.
                #[expect(clippy::disallowed_methods, reason = "the task runs no application code")]
                actix::spawn(async move {
                    let outcome = receiver.await.unwrap_or(Outcome::Interrupted);
                    load.held.fetch_sub(1);
                    responder.send(response(Some(outcome)));
                });
            }
            Self::Deferred => responder.send(response(None)),
        }
    }
}

/// Sends the outcome of a request to the requesting node as a separate message. If sending fails, the request
/// times out on that node.
pub(crate) fn send_answer(
    node: &WeakCluster,
    load: Arc<Load>,
    caller: &NodeId,
    answer: Answer,
    deadline: Instant,
) {
    let Some(node) = node.upgrade() else { return };
    let is_local = with_view(&node, |view| view.local().id == *caller);
    let peer = if is_local { Some(node.loopback()) } else { node.peer(caller) };
    let Some(peer) = peer else { return };

    let peer = unlogged(peer);
    match peer.send(&answer) {
        Ok(_) | Err(SendError::Gone | SendError::Stopped) => {}
        Err(SendError::Full) => send_later(&node, load, peer, answer, deadline),
        Err(error) => {
            report_lost_response(&peer, &error.to_string());

            // The result cannot be sent, for example because it is too large. The caller gets the error instead.
            let failure = Answer { ticket: answer.ticket, outcome: Outcome::Unsendable(error.to_string()) };
            if let Err(SendError::Full) = peer.send(&failure) {
                send_later(&node, load, peer, failure, deadline);
            }
        }
    }
}

/// Sends an answer from a task, which waits until `deadline` for capacity in the caller's send queue.
fn send_later(node: &Cluster, load: Arc<Load>, caller: Peer, answer: Answer, deadline: Instant) {
    let bytes = match &answer.outcome {
        Outcome::Done(result) => TASK_BYTES + result.len(),
        _ => TASK_BYTES,
    };
    if !load.unsent.reserve(caller.id(), bytes) {
        report_lost_response(&caller, "1 GiB of results from keyed actors already wait for this peer");
        return;
    }

    // A graceful leave waits for this guard.
    let transfer = begin_transfer(node);
    let _ = spawn(node, async move {
        match timeout_at(deadline.into(), caller.send_wait(&answer)).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => report_lost_response(&caller, &error.to_string()),
            Err(_) => {
                report_lost_response(&caller, "it expired behind other messages, which fill the send queue");
            }
        }
        load.unsent.release(caller.id(), bytes);
        drop(transfer);
    });
}
