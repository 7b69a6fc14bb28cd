//! Tracks this node's requests to keyed actors while they wait for an [`Answer`].
//!
//! A message handler can have at most 64 requests from peers in flight. To keep slow actors from blocking
//! other requests, a busy host responds immediately that an answer will follow. It later sends the answer as
//! a separate message.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Once};
use std::task::{Context, Poll, Waker};

use actix_memberlist::internal::lock;
use actix_memberlist::{Cluster, FromPeer};

use super::messages::{Answer, IS_NESTED, Outcome};
use crate::registry::extension::Extension;

/// The capacity that the table keeps after a burst of requests.
const RETAINED_TICKETS: usize = 1024;

#[derive(Default)]
struct Tickets {
    next: u64,
    by_ticket: HashMap<u64, Waiting, BuildHasherDefault<TicketHasher>>,
}

/// Fibonacci hashing. It needs no secret, because only this node chooses the numbers in the table.
#[derive(Default)]
struct TicketHasher(u64);

impl Hasher for TicketHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        // The table takes its index from the low bits, which the multiplication mixes least.
        self.0.rotate_left(26)
    }
}

#[derive(Default)]
struct Waiting {
    outcome: Option<Box<Outcome>>,
    waker: Option<Waker>,
}

/// The table of requests from this node that are waiting for an answer. All keyed-actor handles on a node
/// share one table.
#[derive(Clone)]
pub(crate) struct Answers {
    waiting: Arc<Mutex<Tickets>>,
    served: Arc<Once>,
}

impl Default for Answers {
    fn default() -> Self {
        Self { waiting: Arc::default(), served: Arc::new(Once::new()) }
    }
}

impl Extension for Answers {}

impl Answers {
    /// Registers the handler for [`Answer`] messages, unless it is already registered.
    pub(crate) fn serve(&self, node: &Cluster) {
        self.served.call_once(|| {
            let waiting = self.waiting.clone();
            let deliver = move |FromPeer { msg: Answer { ticket, outcome }, .. }| {
                let waker = lock(&waiting).by_ticket.get_mut(&(ticket & !IS_NESTED)).and_then(|caller| {
                    caller.outcome.get_or_insert_with(|| Box::new(outcome));
                    caller.waker.take()
                });
                waker.into_iter().for_each(Waker::wake);
            };
            // The error can be ignored, because a stopped node sends no requests.
            if let Ok(serving) = node.serve_in_place(0, deliver) {
                serving.detach();
            }
        });
    }

    /// Reserves a table entry for the answer to one request. Call this before sending the request, because
    /// the answer can arrive before the host's initial response.
    pub(crate) fn ticket(&self) -> Ticket<'_> {
        let mut waiting = lock(&self.waiting);
        let number = waiting.next;
        waiting.next += 1;
        waiting.by_ticket.insert(number, Waiting::default());
        Ticket { number, of: self }
    }
}

/// A request's entry in the table of pending answers, and a future for the answer. Dropping the ticket
/// removes the entry.
pub(crate) struct Ticket<'a> {
    pub(crate) number: u64,
    of: &'a Answers,
}

impl Future for Ticket<'_> {
    type Output = Outcome;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        let mut waiting = lock(&self.of.waiting);
        let caller = waiting.by_ticket.entry(self.number).or_default();
        caller.waker = Some(cx.waker().clone());
        caller.outcome.take().map_or(Poll::Pending, |outcome| Poll::Ready(*outcome))
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let table = &mut lock(&self.of.waiting).by_ticket;
        table.remove(&self.number);

        let needed = RETAINED_TICKETS.max(table.len() * 2);
        if table.capacity() > needed * 4 {
            table.shrink_to(needed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_shrinks_after_a_burst() {
        let answers = Answers::default();
        let mut tickets: Vec<_> = (0..20 * RETAINED_TICKETS).map(|_| answers.ticket()).collect();
        tickets.truncate(1);

        let capacity = lock(&answers.waiting).by_ticket.capacity();
        assert!(capacity <= 4 * RETAINED_TICKETS, "{capacity}");
    }
}
