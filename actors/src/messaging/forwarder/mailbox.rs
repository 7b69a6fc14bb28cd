//! The mailbox behind the `Recipient`s of one message type and destination.
//!
//! One task, the forwarder, reads all mailboxes of a destination. Each message gets a number when it is sent, so that
//! the forwarder can restore the order of sending. A message is *queued* once its [target](Forward) has put it into the
//! send queue.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use actix::Message;
use actix::dev::channel::AddressReceiver;
use tokio::sync::oneshot;
use tokio::time::{Sleep, sleep_until};
use tracing::Span;

use crate::messaging::channel::{MessageSlot, PendingMessage, poll_message};
use crate::public_types::handler_span::HandlerSpan;
use crate::runtime::now;

/// Maximum number of one-way messages that are taken out of a blocked mailbox, in order to reach the expired requests
/// behind them.
const MAX_BUFFERED: usize = 64 * 1024;

/// The number of the latest message to any forwarder. actix creates an envelope without access to its mailbox, so this
/// counter belongs to the process.
static LATEST_SENT: AtomicU64 = AtomicU64::new(0);

pub(super) fn latest_sent() -> u64 {
    LATEST_SENT.load(SeqCst)
}

/// Sends the messages of a `Recipient` to their destination.
pub trait Forward<M: Message>: Send + 'static {
    /// Identifies the destination. The messages of all forwarders with one destination stay in order.
    fn destination(&self) -> String;

    /// Describes everything else that distinguishes this forwarder from other forwarders of `M`.
    fn settings(&self) -> String;

    /// Forwards a message. Later messages for the destination wait for the returned future.
    fn forward(&mut self, message: Forwarded<M>) -> Option<Waiting>;

    /// Returns whether the latest message waits for its handler rather than for the network. The messages of other
    /// mailboxes may then overtake it.
    fn is_at_limit(&self) -> bool;

    /// Returns the time after which a request is dropped if it is still waiting behind other messages.
    fn timeout(&self) -> Option<Duration> {
        None
    }

    /// Called for each request that is dropped after its [`timeout`](Self::timeout).
    fn expired(&self) {}
}

/// A future that completes when a message has been queued.
pub type Waiting = Pin<Box<dyn Future<Output = ()>>>;

/// A message from a `Recipient`.
pub struct Forwarded<M: Message> {
    /// The application's message.
    pub msg: M,
    /// The channel for the result, if the sender waits for it.
    pub responder: Option<oneshot::Sender<M::Result>>,
    /// The time at which the application sent the message.
    pub sent_at: Instant,
}

/// The circumstances in which a message was sent. `Default` captures them on the sender's thread.
pub(super) struct SendStamp {
    number: u64,
    sent_at: Instant,
    span: Span,
}

impl Default for SendStamp {
    fn default() -> Self {
        let span = HandlerSpan::offered().get().cloned().unwrap_or_else(Span::current);
        let number = LATEST_SENT.fetch_add(1, SeqCst) + 1;
        Self { number, sent_at: now(), span }
    }
}

/// A mailbox with its message type erased.
pub(super) trait AnyMailbox {
    /// Returns the number of the oldest message that is not queued yet. Returns `None` if there is none, or if that
    /// message may be overtaken. Wakes the task when the result may have changed.
    ///
    /// This call also drives the mailbox: it polls the message that waits for capacity, and reads the next message.
    fn poll_oldest_number(&mut self, cx: &mut Context<'_>) -> Option<u64>;

    /// Returns whether the oldest message waits for capacity in the send queue.
    fn is_waiting(&self) -> bool;

    /// Passes the oldest message to the forwarder, unless its sender has abandoned it. Call `poll_oldest_number` first.
    fn forward_next(&mut self);

    /// Drops the requests that expire while an earlier message waits. Reads only up to the first message that is
    /// younger than the timeout, so that the mailbox still fills up and applies backpressure.
    fn drop_expired(&mut self, cx: &mut Context<'_>);

    /// Returns whether a message with at most this number is not queued yet. Call `poll_oldest_number` first.
    fn has_message_up_to(&self, number: u64) -> bool;

    /// Drops the messages that are not queued yet, and returns how many there were.
    fn discard(&mut self, cx: &mut Context<'_>) -> usize;

    /// Returns whether the mailbox has neither senders nor messages.
    fn is_finished(&self) -> bool;
}

pub(super) struct Mailbox<M: Message + 'static, F> {
    receiver: AddressReceiver<MessageSlot<PendingMessage<M, SendStamp>>>,
    target: F,
    /// The messages that have been read from `receiver`, but not forwarded.
    buffered: VecDeque<PendingMessage<M, SendStamp>>,
    waiting: Option<WaitingMessage>,
    /// Wakes the task when the newest buffered message reaches the forwarder's timeout.
    expiry_timer: Option<Pin<Box<Sleep>>>,
}

/// A message that has been passed to the forwarder, but is not queued yet.
struct WaitingMessage {
    future: Waiting,
    stamp: SendStamp,
}

impl<M: Message + 'static, F: Forward<M>> Mailbox<M, F> {
    pub(super) fn new(
        receiver: AddressReceiver<MessageSlot<PendingMessage<M, SendStamp>>>,
        target: F,
    ) -> Self {
        Self { receiver, target, buffered: VecDeque::new(), waiting: None, expiry_timer: None }
    }

    /// Moves one message from the receiver into the buffer, and returns whether there was one.
    fn read_one(&mut self, cx: &mut Context<'_>) -> bool {
        let Poll::Ready(Some(message)) = poll_message(&mut self.receiver, cx) else { return false };
        self.buffered.push_back(message);
        true
    }

    /// Returns whether a message from the time `sent_at` has expired. If not, wakes the task when it expires.
    fn poll_expired(&mut self, sent_at: Instant, timeout: Duration, cx: &mut Context<'_>) -> bool {
        let Some(deadline) = sent_at.checked_add(timeout) else { return false };
        if now() >= deadline {
            return true;
        }

        let timer = self.expiry_timer.get_or_insert_with(|| Box::pin(sleep_until(deadline.into())));
        timer.as_mut().reset(deadline.into());
        timer.as_mut().poll(cx).is_ready()
    }
}

impl<M: Message + 'static, F: Forward<M>> AnyMailbox for Mailbox<M, F> {
    fn poll_oldest_number(&mut self, cx: &mut Context<'_>) -> Option<u64> {
        // Take the future out, so that it is not polled again after a panic.
        if let Some(mut waiting) = self.waiting.take() {
            let polled = waiting.stamp.span.in_scope(|| waiting.future.as_mut().poll(cx));
            if polled.is_pending() {
                let number = waiting.stamp.number;
                self.waiting = Some(waiting);
                let may_be_overtaken = self.target.is_at_limit();
                return if may_be_overtaken { None } else { Some(number) };
            }
        }

        if self.buffered.is_empty() {
            self.read_one(cx);
        }
        self.buffered.front().map(|message| message.stamp.number)
    }

    fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    fn forward_next(&mut self) {
        let Some(pending) = self.buffered.pop_front() else { return };
        if pending.is_abandoned() {
            return;
        }

        let PendingMessage { message, responder, stamp, .. } = pending;
        let forwarded = Forwarded { msg: message, responder, sent_at: stamp.sent_at };
        let future = stamp.span.in_scope(|| self.target.forward(forwarded));
        self.waiting = future.map(|future| WaitingMessage { future, stamp });
    }

    fn drop_expired(&mut self, cx: &mut Context<'_>) {
        let Some(timeout) = self.target.timeout() else { return };
        loop {
            // Each iteration checks the newest buffered message, and reads another if that one has expired. All older
            // buffered messages have therefore been checked already.
            if let Some(newest) = self.buffered.back() {
                let is_request = newest.responder.is_some();
                if !self.poll_expired(newest.stamp.sent_at, timeout, cx) {
                    return;
                }
                // A one-way message stays buffered, however old it is.
                if is_request {
                    self.target.expired();
                    self.buffered.pop_back();
                }
            }

            if self.buffered.len() >= MAX_BUFFERED {
                return;
            }
            let has_read = self.read_one(cx);
            if !has_read {
                return;
            }
        }
    }

    fn has_message_up_to(&self, number: u64) -> bool {
        match &self.waiting {
            Some(waiting) => waiting.stamp.number <= number,
            None => self.buffered.front().is_some_and(|oldest| oldest.stamp.number <= number),
        }
    }

    fn discard(&mut self, cx: &mut Context<'_>) -> usize {
        // Read only up to the latest message, because a steady sender must not keep the node's thread in this loop.
        let latest = latest_sent();
        while self.buffered.back().is_none_or(|newest| newest.stamp.number < latest) {
            let has_read = self.read_one(cx);
            if !has_read {
                break;
            }
        }

        let buffered = std::mem::take(&mut self.buffered);
        let waiting = self.waiting.take();
        if waiting.is_some() { buffered.len() + 1 } else { buffered.len() }
    }

    fn is_finished(&self) -> bool {
        !self.receiver.connected()
            && self.receiver.is_empty()
            && self.buffered.is_empty()
            && self.waiting.is_none()
    }
}
