//! Queues and tracks the requests on a host. Each request has exactly one outcome, and uses part of the
//! host's capacity until that outcome is sent.
//!
//! A request waits as an [`Envelope`] in the [`Queue`] of its key. Whoever ends the request gives the outcome to the
//! envelope's [`Caller`], which passes it through an [`Outlet`] to the requesting node.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use actix_memberlist::NodeId;
use actix_memberlist::internal::lock;
use crossbeam_utils::atomic::AtomicCell;
use tracing::Span;

use super::messages::{Outcome, Refusal};
use super::payload::Payload;
use super::unsent::UnsentAnswers;

/// The maximum number of pending requests on a host. `MAX_BYTES` limits their total size. The host rejects
/// requests beyond either limit, and the callers retry them.
const MAX_REQUESTS: usize = 65_536;
const MAX_BYTES: usize = 64 << 20;

const MAX_MARGIN: Duration = Duration::from_millis(100);

/// Returns the safety margin for a queued request. `time_left` is the time until the request's deadline.
///
/// The host rejects a request that is still queued this long before its deadline. The caller then learns that
/// the request was not executed, and does not time out.
pub(crate) fn margin(time_left: Duration) -> Duration {
    (time_left / 8).min(MAX_MARGIN)
}

/// The number and total size of the requests on a host.
#[derive(Default)]
pub(crate) struct Load {
    pub(crate) requests: AtomicCell<usize>,
    bytes: AtomicCell<usize>,
    /// The number of requests for which the host is delaying its response until the outcome is known. For all
    /// other requests, the host responds immediately and sends the outcome later in a separate message.
    pub(crate) held: AtomicCell<usize>,
    /// The number of requests that have exceeded their deadline since the host last published its statistics.
    pub(crate) overdue: AtomicCell<u64>,
    /// The number of requests that were refused as busy since the host last published its statistics.
    pub(crate) refused: AtomicCell<u64>,
    pub(crate) unsent: UnsentAnswers,
}

impl Load {
    /// Returns whether the host can accept another request of the given size from `caller`.
    pub(crate) fn has_capacity(&self, caller: &NodeId, bytes: usize) -> bool {
        self.requests.load() < MAX_REQUESTS
            && self.bytes.load() + bytes <= MAX_BYTES
            && !self.unsent.is_behind(caller)
    }
}

/// A request that is queued for an actor.
pub(crate) struct Envelope {
    /// The index of the handler for the message type, or [`DELETION`](Self::DELETION).
    pub(crate) handler: usize,
    pub(crate) body: Payload,
    /// The time at which the request expires in the queue: it is then rejected instead of being passed to the actor.
    /// This is usually one [`margin`] before the `deadline`.
    pub(crate) begin_by: Instant,
    /// The time at which the caller times out.
    pub(crate) deadline: Instant,
    /// Whether a keyed actor has sent the request.
    pub(crate) is_nested: bool,
    pub(crate) caller: Caller,
    /// The request's tracing span. It is boxed so that queues stay small when tracing is off.
    pub(crate) span: Option<Box<Span>>,
}

impl Envelope {
    /// The `handler` of a request that deletes the key's state. The host handles such a request itself.
    pub(crate) const DELETION: usize = usize::MAX;

    pub(crate) fn is_deletion(&self) -> bool {
        self.handler == Self::DELETION
    }
}

/// The requests queued for a key's actor. The queue outlives the actor.
#[derive(Default)]
pub(crate) struct Queue {
    envelopes: Mutex<VecDeque<Envelope>>,
    /// The number and total size of the envelopes, which can be read without the lock.
    len: AtomicCell<usize>,
    bytes: AtomicCell<usize>,
}

impl Queue {
    pub(crate) fn len(&self) -> usize {
        self.len.load()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load()
    }

    pub(crate) fn push(&self, envelope: Envelope) {
        let mut envelopes = lock(&self.envelopes);
        self.bytes.store(self.bytes() + envelope.body.len());
        // Most keys never have a second request in their queue.
        if envelopes.capacity() == 0 {
            envelopes.reserve_exact(1);
        }
        envelopes.push_back(envelope);
        self.len.store(envelopes.len());
    }

    pub(crate) fn pop(&self) -> Option<Envelope> {
        self.take_one(VecDeque::pop_front)
    }

    pub(crate) fn take_first(&self, is_taken: impl Fn(&Envelope) -> bool) -> Option<Envelope> {
        self.take_one(|envelopes| {
            let index = envelopes.iter().position(is_taken)?;
            envelopes.remove(index)
        })
    }

    fn take_one(&self, take: impl FnOnce(&mut VecDeque<Envelope>) -> Option<Envelope>) -> Option<Envelope> {
        let mut envelopes = lock(&self.envelopes);
        let envelope = take(&mut envelopes)?;
        self.bytes.store(self.bytes() - envelope.body.len());
        self.len.store(envelopes.len());
        Some(envelope)
    }

    pub(crate) fn refuse_all(&self, refusal: &Refusal) {
        while let Some(envelope) = self.pop() {
            envelope.caller.refuse(refusal.clone());
        }
    }

    /// Rejects the queued requests that have expired. Returns the time at which the next remaining request
    /// expires.
    pub(crate) fn refuse_expired(&self, now: Instant, refusal: &Refusal) -> Option<Instant> {
        for envelope in self.take_if(|envelope| envelope.begin_by <= now) {
            envelope.caller.refuse(refusal.clone());
        }
        lock(&self.envelopes).iter().map(|envelope| envelope.begin_by).min()
    }

    pub(crate) fn take_if(&self, is_taken: impl Fn(&Envelope) -> bool) -> VecDeque<Envelope> {
        let mut envelopes = lock(&self.envelopes);
        if !envelopes.iter().any(&is_taken) {
            return VecDeque::new();
        }

        let (taken, kept) = envelopes.drain(..).partition(is_taken);
        *envelopes = kept;

        let kept_bytes = envelopes.iter().map(|envelope| envelope.body.len()).sum();
        self.bytes.store(kept_bytes);
        self.len.store(envelopes.len());
        taken
    }
}

/// Passes the outcome of a request to the requesting node. The host chooses how to send the outcome only
/// after the actor has had a chance to respond immediately.
pub(crate) struct Outlet {
    delivery: Mutex<Delivery>,
    load: Arc<Load>,
}

#[derive(Default)]
enum Delivery {
    /// Neither the outcome nor the way to send it is known.
    #[default]
    Pending,
    /// The outcome is known, but not yet how to send it.
    Ready(Outcome),
    /// The function sends the outcome, which is not known yet.
    Connected(Box<dyn FnOnce(Outcome) + Send>),
}

impl Outlet {
    pub(crate) fn new(load: &Arc<Load>) -> Arc<Self> {
        Arc::new(Self { delivery: Mutex::default(), load: load.clone() })
    }

    /// Takes the outcome if it is already known. The outlet can then serve another request.
    pub(crate) fn take(&self) -> Option<Outcome> {
        let mut delivery = lock(&self.delivery);
        match std::mem::take(&mut *delivery) {
            Delivery::Ready(outcome) => Some(outcome),
            Delivery::Pending | Delivery::Connected(_) => None,
        }
    }

    /// Calls `send` with the outcome as soon as it is known.
    pub(crate) fn connect(&self, send: impl FnOnce(Outcome) + Send + 'static) {
        let mut delivery = lock(&self.delivery);
        match std::mem::take(&mut *delivery) {
            Delivery::Ready(outcome) => {
                drop(delivery);
                send(outcome);
            }
            Delivery::Pending | Delivery::Connected(_) => *delivery = Delivery::Connected(Box::new(send)),
        }
    }

    fn send(&self, outcome: Outcome) {
        let mut delivery = lock(&self.delivery);
        match std::mem::take(&mut *delivery) {
            Delivery::Connected(send) => {
                drop(delivery);
                send(outcome);
            }
            Delivery::Pending | Delivery::Ready(_) => *delivery = Delivery::Ready(outcome),
        }
    }
}

/// The response channel of a request. If the channel is dropped unused, the requesting node is told whether the
/// actor had started handling the request.
pub(crate) struct Caller {
    outlet: Arc<Outlet>,
    /// Whether the actor has started handling the request.
    pub(crate) has_begun: bool,
    is_answered: bool,
    /// The size with which the request counts in the host's [`Load`].
    bytes: usize,
}

impl Caller {
    pub(crate) fn new(bytes: usize, outlet: Arc<Outlet>) -> Self {
        outlet.load.requests.fetch_add(1);
        outlet.load.bytes.fetch_add(bytes);
        Self { outlet, has_begun: false, is_answered: false, bytes }
    }

    pub(crate) fn send(mut self, outcome: Outcome) {
        self.is_answered = true;
        self.outlet.send(outcome);
    }

    /// Gives up on a request whose caller has timed out. This frees the host capacity that the request was
    /// using, and counts the request as overdue.
    pub(crate) fn abandon(self) {
        // `Drop` frees the capacity.
        self.outlet.load.overdue.fetch_add(1);
    }

    pub(crate) fn refuse(self, refusal: Refusal) {
        if matches!(refusal, Refusal::Busy) {
            self.outlet.load.refused.fetch_add(1);
        }
        self.send(Outcome::Refused(refusal));
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.outlet.load.requests.fetch_sub(1);
        self.outlet.load.bytes.fetch_sub(self.bytes);

        if !self.is_answered {
            let outcome = if self.has_begun {
                Outcome::Interrupted
            } else {
                // The caller retries after this refusal.
                Outcome::Refused(Refusal::Elsewhere(None))
            };
            self.outlet.send(outcome);
        }
    }
}
