//! The requests of this node that wait for an [`Answer`].
//!
//! A handler has at most 64 requests of links at once. So that slow actors do not hold up the others,
//! a busy host responds at once that an answer follows, and sends that as a message of its own.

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

/// The table of these requests. A node has one, for all names.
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
    /// Has the node take answers from now on.
    pub(super) fn serve(&self, node: &Cluster) {
        self.served.call_once(|| {
            let waiting = self.waiting.clone();
            let deliver = move |FromPeer { msg: Answer { ticket, outcome }, .. }| {
                if let Some(caller) = lock(&waiting).by_ticket.remove(&ticket) {
                    let _ = caller.send(outcome);
                }
            };
            // A node that has stopped sends no request either.
            if let Ok(serving) = node.serve_in_place(0, deliver) {
                serving.detach();
            }
        });
    }

    /// A place for the answer to one request. It may come before the response that announces it.
    pub(super) fn ticket(&self) -> Ticket<'_> {
        let (sender, answer) = oneshot::channel();
        let mut waiting = lock(&self.waiting);
        let number = waiting.next;
        waiting.next += 1;
        waiting.by_ticket.insert(number, sender);
        Ticket { number, answer, of: self }
    }
}

/// The place of one request in the table, until it is dropped.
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
