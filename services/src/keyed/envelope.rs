//! Queues and tracks the requests on a host. Each request has exactly one outcome, and uses part of the
//! host's capacity until that outcome is sent.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::Semaphore;
use tracing::Span;

use super::messages::{Outcome, Refusal};

/// Returns the safety margin for a queued request. `left` is the time until the request's deadline.
///
/// The host rejects a request that is still queued this long before its deadline. The caller then learns that
/// the request was not executed, and does not time out.
pub(super) fn margin(left: Duration) -> Duration {
    (left / 8).min(Duration::from_millis(100))
}

/// The maximum number of pending requests on a host. `MAX_BYTES` limits their total size. The host rejects
/// requests beyond either limit, and the callers retry them.
const MAX_REQUESTS: usize = 65_536;
const MAX_BYTES: usize = 64 << 20;

/// The number and total size of the requests on a host.
pub(super) struct Load {
    pub(super) requests: Cell<usize>,
    bytes: Cell<usize>,
    /// The number of requests for which the host is delaying its response until the outcome is known. For all
    /// other requests, the host responds immediately and sends the outcome later in a separate message.
    pub(super) held: Cell<usize>,
    /// The number of requests that have exceeded their deadline since the host last published its statistics.
    pub(super) overdue: Cell<u64>,
    /// The remaining buffer space, in bytes, for request outcomes that cannot be sent yet because the link to
    /// the caller is full.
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

    /// Returns whether the host can accept another request of the given size.
    ///
    /// While many outcomes are waiting to be sent, the remaining buffer space is reserved for the outcomes of
    /// accepted requests. This method then returns `false`.
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        let answers_leave = self.answer_budget.available_permits() > MAX_BYTES * 3 / 4;
        self.requests.get() < MAX_REQUESTS && self.bytes.get() + bytes <= MAX_BYTES && answers_leave
    }
}

/// A request that is queued for an actor.
pub(super) struct Envelope {
    /// The index of the handler for the message type.
    pub(super) handler: usize,
    pub(super) body: Bytes,
    /// The time after which the request is rejected instead of being passed to the actor.
    pub(super) expires: Instant,
    pub(super) deadline: Instant,
    pub(super) caller: Caller,
    /// The request's tracing span. It is boxed so that queues stay small when tracing is off.
    pub(super) span: Option<Box<Span>>,
}

/// The requests queued for a key's actor. The queue outlives the actor.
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

    /// Rejects the queued requests that have expired. Returns the time at which the next remaining request
    /// expires.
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

/// The reply channel of a request. If the channel is dropped unused, the requesting node is told whether the
/// actor had started handling the request.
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

    /// Gives up on a request whose caller has timed out. This frees the host capacity that the request was
    /// using, and counts the request as overdue.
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
