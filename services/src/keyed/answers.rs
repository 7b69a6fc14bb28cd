//! Tracks this node's requests to keyed actors while they wait for an [`Answer`].
//!
//! A message handler can have at most 64 requests from peers in flight. To keep slow actors from blocking
//! other requests, a busy host responds immediately that an answer will follow. It later sends the answer as
//! a separate message.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};

use actix_memberlist::{Cluster, FromPeer};
use tokio::sync::oneshot;

use super::messages::{Answer, Outcome};

#[derive(Default)]
struct Tickets {
    next: u64,
    by_ticket: HashMap<u64, oneshot::Sender<Outcome>>,
}

/// The table of requests from this node that are waiting for an answer. All keyed-actor handles on a node
/// share one table.
pub(crate) struct Answers {
    waiting: Arc<Mutex<Tickets>>,
    served: Once,
}

fn lock(waiting: &Mutex<Tickets>) -> MutexGuard<'_, Tickets> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Default for Answers {
    fn default() -> Self {
        Self { waiting: Arc::default(), served: Once::new() }
    }
}

impl Answers {
    /// Registers the handler for [`Answer`] messages, unless it is already registered.
    pub(super) fn serve(&self, node: &Cluster) {
        self.served.call_once(|| {
            let waiting = self.waiting.clone();
            let deliver = move |FromPeer { msg: Answer { ticket, outcome }, .. }| {
                if let Some(caller) = lock(&waiting).by_ticket.remove(&ticket) {
                    let _ = caller.send(outcome);
                }
            };
            // The error can be ignored, because a stopped node sends no requests.
            if let Ok(serving) = node.serve_in_place(0, deliver) {
                serving.detach();
            }
        });
    }

    /// Reserves a table entry for the answer to one request. Call this before sending the request, because
    /// the answer can arrive before the host's initial response.
    pub(super) fn ticket(&self) -> Ticket<'_> {
        let (sender, answer) = oneshot::channel();
        let mut waiting = lock(&self.waiting);
        let number = waiting.next;
        waiting.next += 1;
        waiting.by_ticket.insert(number, sender);
        Ticket { number, answer, of: self }
    }
}

/// A request's entry in the table of pending answers. Dropping the ticket removes the entry.
pub(super) struct Ticket<'a> {
    pub(super) number: u64,
    pub(super) answer: oneshot::Receiver<Outcome>,
    of: &'a Answers,
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        lock(&self.of.waiting).by_ticket.remove(&self.number);
    }
}
