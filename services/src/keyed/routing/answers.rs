//! Tracks this node's requests to keyed actors while they wait for an [`Answer`].
//!
//! A message handler can have at most 64 requests from peers in flight. To keep slow actors from blocking
//! other requests, a busy host responds immediately that an answer will follow. It later sends the answer as
//! a separate message. A *ticket* is the number that matches such an answer to its request.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Once};
use std::task::{Context, Poll, Waker};

use actix_memberlist::Cluster;
use actix_memberlist::internal::{lock, serve_in_place};
use actix_memberlist::peer_messages::FromPeer;

use super::messages::{Answer, IS_NESTED, Outcome};
use crate::registry::extension::Extension;

/// The capacity that the table keeps after a burst of requests.
const RETAINED_TICKETS: usize = 1024;

/// 2^64 divided by the golden ratio.
const FIBONACCI_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

#[derive(Default)]
struct Tickets {
    next_number: u64,
    requests: HashMap<u64, PendingAnswer, BuildHasherDefault<TicketHasher>>,
}

impl Tickets {
    /// Stores the first outcome of a pending request, and returns the waker of its caller.
    fn complete(&mut self, Answer { ticket, outcome }: Answer) -> Option<Waker> {
        // The ticket on the wire has a flag besides its number.
        let number = ticket & !IS_NESTED;
        let request = self.requests.get_mut(&number)?;
        request.outcome.get_or_insert_with(|| Box::new(outcome));
        request.waker.take()
    }
}

#[derive(Default)]
struct PendingAnswer {
    outcome: Option<Box<Outcome>>,
    waker: Option<Waker>,
}

/// Fibonacci hashing. It needs no secret, because only this node chooses the numbers in the table.
#[derive(Default)]
struct TicketHasher {
    hash: u64,
}

impl Hasher for TicketHasher {
    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_u64(u64::from(byte));
        }
    }

    fn write_u64(&mut self, number: u64) {
        self.hash = (self.hash ^ number).wrapping_mul(FIBONACCI_MULTIPLIER);
    }

    fn finish(&self) -> u64 {
        // The table takes its index from the low bits, which the multiplication mixes least.
        self.hash.rotate_left(26)
    }
}

/// The table of requests from this node that are waiting for an answer. All keyed-actor handles on a node
/// share one table.
#[derive(Clone)]
pub(crate) struct Answers {
    tickets: Arc<Mutex<Tickets>>,
    register_handler: Arc<Once>,
}

impl Default for Answers {
    fn default() -> Self {
        Self { tickets: Arc::default(), register_handler: Arc::new(Once::new()) }
    }
}

impl Extension for Answers {}

impl Answers {
    /// Registers the handler for [`Answer`] messages, unless it is already registered.
    pub(crate) fn serve(&self, node: &Cluster) {
        self.register_handler.call_once(|| {
            let tickets = self.tickets.clone();
            let deliver = move |FromPeer { msg: answer, .. }: FromPeer<Answer>| {
                let waker = lock(&tickets).complete(answer);
                if let Some(waker) = waker {
                    waker.wake();
                }
            };

            // The error can be ignored, because a stopped node sends no requests.
            if let Ok(serving) = serve_in_place(node, 0, deliver) {
                serving.detach();
            }
        });
    }

    /// Reserves a table entry for the answer to one request. Call this before sending the request, because
    /// the answer can arrive before the host's initial response.
    pub(crate) fn ticket(&self) -> Ticket<'_> {
        let mut tickets = lock(&self.tickets);
        let number = tickets.next_number;
        tickets.next_number += 1;
        tickets.requests.insert(number, PendingAnswer::default());
        Ticket { number, answers: self }
    }
}

/// A request's entry in the table of pending answers, and a future for the answer. Dropping the ticket
/// removes the entry.
pub(crate) struct Ticket<'a> {
    pub(crate) number: u64,
    answers: &'a Answers,
}

impl Future for Ticket<'_> {
    type Output = Outcome;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        let mut tickets = lock(&self.answers.tickets);
        let request = tickets.requests.entry(self.number).or_default();
        request.waker = Some(cx.waker().clone());
        match request.outcome.take() {
            Some(outcome) => Poll::Ready(*outcome),
            None => Poll::Pending,
        }
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut tickets = lock(&self.answers.tickets);
        let requests = &mut tickets.requests;
        requests.remove(&self.number);

        let needed_capacity = RETAINED_TICKETS.max(requests.len() * 2);
        if requests.capacity() > needed_capacity * 4 {
            requests.shrink_to(needed_capacity);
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

        let capacity = lock(&answers.tickets).requests.capacity();
        assert!(capacity <= 4 * RETAINED_TICKETS, "{capacity}");
    }
}
