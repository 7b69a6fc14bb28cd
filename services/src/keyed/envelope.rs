//! Requests at a host: each has exactly one outcome, and counts against the host's limits until then.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::Semaphore;
use tracing::Span;

use super::messages::{Outcome, Refusal};

/// How long before its deadline a request is given up, of `left` that it still has: so its caller
/// learns in time that it was never handled.
pub(super) fn margin(left: Duration) -> Duration {
    (left / 8).min(Duration::from_millis(100))
}

/// The most requests that a host has, and their bytes. Further ones wait at their callers.
const MAX_REQUESTS: usize = 65_536;
const MAX_BYTES: usize = 64 << 20;

/// The requests that a host has, and their bytes.
pub(super) struct Load {
    pub(super) requests: Cell<usize>,
    bytes: Cell<usize>,
    /// Those whose callers wait on the link for the outcome.
    pub(super) held: Cell<usize>,
    /// The number of requests that have outlasted their deadline since the host last looked.
    pub(super) overdue: Cell<u64>,
    /// The bytes that are left for outcomes that wait for room in a link.
    pub(super) answer_budget: Arc<Semaphore>,
}

impl Load {
    pub(super) fn new() -> Self {
        let answer_budget = Arc::new(Semaphore::new(MAX_BYTES));
        Self {
            requests: Cell::new(0),
            bytes: Cell::new(0),
            held: Cell::new(0),
            overdue: Cell::new(0),
            answer_budget,
        }
    }

    /// Whether there is room for a request of that size. There is none while many outcomes cannot
    /// leave, so that the rest of their room is enough for the requests that are here.
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        let answers_leave = self.answer_budget.available_permits() > MAX_BYTES * 3 / 4;
        self.requests.get() < MAX_REQUESTS && self.bytes.get() + bytes <= MAX_BYTES && answers_leave
    }
}

/// A request that waits for an actor.
pub(super) struct Envelope {
    /// The place of its type among those that the actor handles.
    pub(super) handler: usize,
    pub(super) body: Bytes,
    /// The time from which it is not begun any more.
    pub(super) expires: Instant,
    pub(super) deadline: Instant,
    pub(super) caller: Caller,
    /// Boxed, so that queues stay small when tracing is off.
    pub(super) span: Option<Box<Span>>,
}

/// The requests that wait for the actor of a key. The queue outlives the actor.
#[derive(Default)]
pub(super) struct Queue {
    envelopes: RefCell<VecDeque<Envelope>>,
    bytes: Cell<usize>,
}

impl Queue {
    pub(super) fn len(&self) -> usize {
        self.envelopes.borrow().len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.get()
    }

    pub(super) fn push(&self, envelope: Envelope) {
        self.bytes.update(|bytes| bytes + envelope.body.len());
        self.envelopes.borrow_mut().push_back(envelope);
    }

    pub(super) fn pop(&self) -> Option<Envelope> {
        let envelope = self.envelopes.borrow_mut().pop_front()?;
        self.bytes.update(|bytes| bytes - envelope.body.len());
        Some(envelope)
    }

    pub(super) fn refuse_all(&self, why: &Refusal) {
        std::iter::from_fn(|| self.pop()).for_each(|envelope| envelope.caller.refuse(why.clone()));
    }

    /// Refuses the requests that have expired. Returns the time at which the next one does.
    pub(super) fn refuse_expired(&self, now: Instant, why: &Refusal) -> Option<Instant> {
        let next_expiry = || self.envelopes.borrow().iter().map(|envelope| envelope.expires).min();
        if next_expiry()? <= now {
            self.bytes.set(0);
            for envelope in self.envelopes.take() {
                if envelope.expires <= now {
                    envelope.caller.refuse(why.clone())
                } else {
                    self.push(envelope)
                }
            }
        }
        next_expiry()
    }
}

/// The way back to the caller of a request. If it is dropped, the caller is told whether the request
/// had begun.
pub(super) struct Caller {
    send: Option<Box<dyn FnOnce(Outcome)>>,
    pub(super) has_begun: bool,
    load: Rc<Load>,
    bytes: usize,
}

impl Caller {
    pub(super) fn new(load: &Rc<Load>, bytes: usize, send: Box<dyn FnOnce(Outcome)>) -> Self {
        load.requests.update(|requests| requests + 1);
        load.bytes.update(|all| all + bytes);
        Self { send: Some(send), has_begun: false, load: load.clone(), bytes }
    }

    pub(super) fn send(mut self, outcome: Outcome) {
        if let Some(send) = self.send.take() {
            send(outcome);
        }
    }

    /// Frees the host's budget for a request whose caller no longer waits.
    pub(super) fn abandon(self) {
        self.load.overdue.update(|count| count + 1);
    }

    pub(super) fn refuse(self, why: Refusal) {
        self.send(Outcome::Refused(why));
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.load.requests.update(|requests| requests - 1);
        self.load.bytes.update(|all| all - self.bytes);
        if let Some(send) = self.send.take() {
            send(if self.has_begun {
                Outcome::Interrupted
            } else {
                Outcome::Refused(Refusal::Elsewhere(None))
            });
        }
    }
}
