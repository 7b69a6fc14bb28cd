//! The mailbox behind the `Recipient`s of one message type and destination.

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
const MAX_TAKEN: usize = 64 * 1024;

/// The number of the latest message to any relay. actix creates an envelope without access to its mailbox, so this
/// counter belongs to the process.
static SENT: AtomicU64 = AtomicU64::new(0);

pub(super) fn latest_sent() -> u64 {
    SENT.load(SeqCst)
}

/// Sends the messages of a `Recipient` to their destination.
pub trait Forwarder<M: Message>: Send + 'static {
    /// Identifies the destination. The messages of all forwarders with one destination stay in order.
    fn destination(&self) -> String;

    /// Describes everything else that distinguishes this forwarder from other forwarders of `M`.
    fn settings(&self) -> String;

    /// Forwards a message. Later messages for the destination wait for the returned future.
    fn forward(&mut self, message: Relayed<M>) -> Option<Waiting>;

    /// Returns whether the latest message waits for its handler rather than for the network. The messages of other
    /// mailboxes may then overtake it.
    fn is_at_limit(&self) -> bool {
        false
    }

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
pub struct Relayed<M: Message> {
    /// The application's message.
    pub msg: M,
    /// The channel for the result, if the sender waits for it.
    pub reply: Option<oneshot::Sender<M::Result>>,
    /// The time at which the application sent the message.
    pub sent_at: Instant,
}

pub(super) struct SendStamp {
    number: u64,
    sent_at: Instant,
    span: Span,
}

impl Default for SendStamp {
    fn default() -> Self {
        let span = HandlerSpan::offered().get().cloned().unwrap_or_else(Span::current);
        Self { number: SENT.fetch_add(1, SeqCst) + 1, sent_at: now(), span }
    }
}

/// A mailbox with its message type erased.
pub(super) trait AnyMailbox {
    /// Returns the number of the oldest message that is not queued yet. Returns `None` if there is none, or if that
    /// message may be overtaken. Wakes the task when the result may have changed.
    fn next_number(&mut self, cx: &mut Context<'_>) -> Option<u64>;

    /// Returns whether the oldest message waits for capacity in the send queue.
    fn is_waiting(&self) -> bool;

    fn forward_next(&mut self);

    /// Drops the requests that expire while an earlier message waits. Reads only up to the first message that is
    /// younger than the timeout, so that the mailbox still fills up and applies backpressure.
    fn drop_expired(&mut self, cx: &mut Context<'_>);

    /// Returns whether a message with at most this number is not queued yet. Call `next_number` first.
    fn has_message_up_to(&self, number: u64) -> bool;

    /// Drops the messages that are not queued yet, and returns how many there were.
    fn discard(&mut self, cx: &mut Context<'_>) -> usize;

    /// Returns whether the mailbox has neither senders nor messages.
    fn is_finished(&self) -> bool;
}

pub(super) struct Mailbox<M: Message + 'static, F> {
    receiver: AddressReceiver<MessageSlot<PendingMessage<M, SendStamp>>>,
    forwarder: F,
    /// The messages that have been read from `receiver`, but not forwarded.
    taken: VecDeque<PendingMessage<M, SendStamp>>,
    waiting: Option<(Waiting, SendStamp)>,
    expiry: Option<Pin<Box<Sleep>>>,
}

impl<M: Message + 'static, F: Forwarder<M>> Mailbox<M, F> {
    pub(super) fn new(
        receiver: AddressReceiver<MessageSlot<PendingMessage<M, SendStamp>>>,
        forwarder: F,
    ) -> Self {
        Self { receiver, forwarder, taken: VecDeque::new(), waiting: None, expiry: None }
    }

    /// Reads one message, and returns whether there was one.
    fn take(&mut self, cx: &mut Context<'_>) -> bool {
        let Poll::Ready(Some(message)) = poll_message(&mut self.receiver, cx) else { return false };
        self.taken.push_back(message);
        true
    }
}

impl<M: Message + 'static, F: Forwarder<M>> AnyMailbox for Mailbox<M, F> {
    fn next_number(&mut self, cx: &mut Context<'_>) -> Option<u64> {
        // Take the future out, so that it is not polled again after a panic.
        if let Some((mut waiting, stamp)) = self.waiting.take()
            && stamp.span.in_scope(|| waiting.as_mut().poll(cx)).is_pending()
        {
            let number = stamp.number;
            self.waiting = Some((waiting, stamp));
            return (!self.forwarder.is_at_limit()).then_some(number);
        }

        if self.taken.is_empty() {
            self.take(cx);
        }
        self.taken.front().map(|message| message.stamp.number)
    }

    fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    fn forward_next(&mut self) {
        let Some(message) = self.taken.pop_front().filter(|message| !message.is_abandoned()) else { return };
        let PendingMessage { msg, answer, stamp, .. } = message;
        let relayed = Relayed { msg, reply: answer, sent_at: stamp.sent_at };

        let waiting = stamp.span.in_scope(|| self.forwarder.forward(relayed));
        self.waiting = waiting.map(|waiting| (waiting, stamp));
    }

    fn drop_expired(&mut self, cx: &mut Context<'_>) {
        let Some(timeout) = self.forwarder.timeout() else { return };
        loop {
            if let Some(last) = self.taken.back() {
                let Some(deadline) = last.stamp.sent_at.checked_add(timeout) else { return };
                if now() < deadline {
                    let expiry = self.expiry.get_or_insert_with(|| Box::pin(sleep_until(deadline.into())));
                    expiry.as_mut().reset(deadline.into());
                    if expiry.as_mut().poll(cx).is_pending() {
                        return;
                    }
                }
                if last.answer.is_some() {
                    self.forwarder.expired();
                    self.taken.pop_back();
                }
            }
            if self.taken.len() >= MAX_TAKEN || !self.take(cx) {
                return;
            }
        }
    }

    fn has_message_up_to(&self, number: u64) -> bool {
        let waiting = self.waiting.as_ref().map(|(_, stamp)| stamp);
        let oldest = waiting.or(self.taken.front().map(|message| &message.stamp));
        oldest.is_some_and(|stamp| stamp.number <= number)
    }

    fn discard(&mut self, cx: &mut Context<'_>) -> usize {
        // A steady sender must not keep the node's thread in this loop.
        let latest = latest_sent();
        while self.taken.back().is_none_or(|message| message.stamp.number < latest) && self.take(cx) {}
        std::mem::take(&mut self.taken).len() + usize::from(self.waiting.take().is_some())
    }

    fn is_finished(&self) -> bool {
        !self.receiver.connected()
            && self.receiver.is_empty()
            && self.taken.is_empty()
            && self.waiting.is_none()
    }
}
