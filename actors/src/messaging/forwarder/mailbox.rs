//! The mailbox behind the `Recipient`s of one message type and destination.
//!
//! Each message gets a number when it is sent, so that the forwarder can restore the order of sending across mailboxes.
//!
//! Once a message has overflowed, its mailbox has a *backlog*. The following messages then stay in the mailbox, so that
//! `try_send` fails and `send` waits.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use actix::Message;
use actix::dev::channel::AddressReceiver;
use tokio::sync::oneshot;
use tracing::Span;

use super::{Destination, MAILBOX_CAPACITY};
use crate::messaging::channel::{MessageSlot, PendingMessage, poll_message};
use crate::public_types::handler_span::HandlerSpan;
use crate::public_types::peer_message::PeerMessage;
use crate::runtime::now;

/// Maximum number of one-way messages that are taken out of a blocked mailbox, in order to reach the expired requests
/// behind them.
const MAX_BUFFERED: usize = 64 * 1024;

/// The time after which the mailbox of a backlog is first emptied into the overflow, where its size is counted.
const FIRST_SPILL_DELAY: Duration = Duration::from_secs(1);

/// The interval at which a mailbox checks whether its destination has become known.
const READY_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The number of the latest message to any forwarder. actix creates an envelope without access to its mailbox, so this
/// counter belongs to the process.
static LATEST_SENT: AtomicU64 = AtomicU64::new(0);

pub(super) fn latest_sent() -> u64 {
    LATEST_SENT.load(SeqCst)
}

/// Sends the messages of a `Recipient` to their destination.
pub trait Forward<M: Message>: Send + 'static {
    /// The `Recipient`s with the same destination share a forwarder.
    fn destination(&self) -> Destination;

    /// Describes everything else that distinguishes this forwarder from other forwarders of `M`.
    fn settings(&self) -> String;

    /// Queues a message, in the overflow if necessary. Any thread may call this.
    fn forward(&mut self, message: Forwarded<M>) -> Option<Waiting>;

    /// Returns false while the messages must wait for their destination to become known.
    fn is_ready(&self) -> bool {
        true
    }

    /// Returns false if the destination's handler for `kind` is known to belong to another actor.
    fn may_share_actor(&self, _kind: &'static str) -> bool {
        true
    }

    /// Returns the time after which a request is dropped if it is still waiting behind other messages.
    fn timeout(&self) -> Option<Duration> {
        None
    }

    /// Called for each request that is dropped after its [`timeout`](Self::timeout).
    fn expired(&self) {}
}

/// A future that completes when a handler has no more messages in the overflow.
pub type Waiting = Pin<Box<dyn Future<Output = ()> + Send>>;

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
pub(super) trait AnyMailbox: Send {
    fn kind(&self) -> &'static str;

    /// Returns the number of the oldest message. If there is none, the next message wakes `cx`.
    fn poll_oldest(&mut self, cx: &mut Context<'_>) -> Option<u64>;

    /// See [`Forward::is_ready`].
    fn is_ready(&self) -> bool;

    /// See [`Forward::may_share_actor`].
    fn may_share_actor(&self, kind: &'static str) -> bool;

    /// Returns whether a backlog keeps the oldest message, which has this number, in the mailbox.
    fn keeps(&self, number: u64) -> bool;

    /// Forwards the oldest message, unless its sender has abandoned it. Call `poll_oldest` first.
    fn forward_oldest(&mut self);

    /// Does the work that depends on time or on the send queue. Returns the time of the next such work.
    fn maintain(&mut self, cx: &mut Context<'_>) -> Option<Instant>;

    /// Drops the messages up to the number `latest`, and returns how many there were.
    fn discard(&mut self, latest: u64, cx: &mut Context<'_>) -> usize;

    /// Returns whether the mailbox has neither senders nor messages.
    fn is_finished(&self) -> bool;
}

pub(super) struct Mailbox<M: Message + 'static, F> {
    receiver: AddressReceiver<MessageSlot<PendingMessage<M, SendStamp>>>,
    target: F,
    /// The messages that have been read from `receiver`, but not forwarded.
    buffered: VecDeque<PendingMessage<M, SendStamp>>,
    backlog: Option<MailboxBacklog>,
}

/// actix does not reveal the length of a mailbox, so only a *spill*, which empties it, shows what `do_send` has added.
/// A spill also makes room for `try_send`. The spills therefore become rarer unless they find more than the capacity.
struct MailboxBacklog {
    end: Waiting,
    spill_delay: Duration,
    spill_at: Instant,
    /// The number of the last message that belongs to the latest spill.
    spills_up_to: u64,
    /// The number of messages that have been forwarded since that spill began.
    spilled: usize,
}

impl<M: PeerMessage, F: Forward<M>> Mailbox<M, F> {
    pub(super) fn new(
        receiver: AddressReceiver<MessageSlot<PendingMessage<M, SendStamp>>>,
        target: F,
    ) -> Self {
        Self { receiver, target, buffered: VecDeque::new(), backlog: None }
    }

    /// Moves one message from the receiver into the buffer, and returns whether there was one.
    fn read_one(&mut self, cx: &mut Context<'_>) -> bool {
        let Poll::Ready(Some(message)) = poll_message(&mut self.receiver, cx) else { return false };
        self.buffered.push_back(message);
        true
    }

    /// Drops the requests that have expired behind a backlog, and returns the time at which the next message expires.
    /// Reads only up to that message, so that the mailbox still fills up.
    fn drop_expired(&mut self, cx: &mut Context<'_>) -> Option<Instant> {
        let timeout = self.target.timeout()?;
        loop {
            // All older buffered messages have been checked already.
            if let Some(newest) = self.buffered.back() {
                let deadline = newest.stamp.sent_at.checked_add(timeout)?;
                if now() < deadline {
                    return Some(deadline);
                }
                // A one-way message stays buffered, however old it is.
                if newest.responder.is_some() {
                    self.target.expired();
                    self.buffered.pop_back();
                }
            }
            if self.buffered.len() >= MAX_BUFFERED || !self.read_one(cx) {
                return None;
            }
        }
    }
}

impl<M: PeerMessage, F: Forward<M>> AnyMailbox for Mailbox<M, F> {
    fn kind(&self) -> &'static str {
        M::KIND
    }

    fn poll_oldest(&mut self, cx: &mut Context<'_>) -> Option<u64> {
        if self.buffered.is_empty() {
            self.read_one(cx);
        }
        self.buffered.front().map(|message| message.stamp.number)
    }

    fn is_ready(&self) -> bool {
        self.target.is_ready()
    }

    fn may_share_actor(&self, kind: &'static str) -> bool {
        kind == M::KIND || self.target.may_share_actor(kind)
    }

    fn keeps(&self, number: u64) -> bool {
        // A spill would end the wait of `send`. An actor that waits there would then not count as stuck.
        let has_caller = || self.buffered.front().is_some_and(|message| message.responder.is_some());
        self.backlog.as_ref().is_some_and(|backlog| number > backlog.spills_up_to || has_caller())
    }

    fn forward_oldest(&mut self) {
        let Some(pending) = self.buffered.pop_front() else { return };
        if pending.is_abandoned() {
            return;
        }
        let PendingMessage { message, responder, stamp, .. } = pending;
        let forwarded = Forwarded { msg: message, responder, sent_at: stamp.sent_at };
        let backlog_end = stamp.span.in_scope(|| self.target.forward(forwarded));

        if let Some(backlog) = &mut self.backlog {
            backlog.spilled += 1;
        } else if let Some(end) = backlog_end {
            let spill_delay = FIRST_SPILL_DELAY;
            self.backlog = Some(MailboxBacklog {
                end,
                spill_delay,
                spill_at: now() + spill_delay,
                spills_up_to: 0,
                spilled: 0,
            });
        }
    }

    fn maintain(&mut self, cx: &mut Context<'_>) -> Option<Instant> {
        self.backlog.take_if(|backlog| backlog.end.as_mut().poll(cx).is_ready());
        let Some(backlog) = &mut self.backlog else {
            return (!self.is_ready()).then(|| now() + READY_CHECK_INTERVAL);
        };

        if now() >= backlog.spill_at {
            if std::mem::take(&mut backlog.spilled) < 2 * MAILBOX_CAPACITY {
                backlog.spill_delay *= 2;
            }
            backlog.spill_at = now() + backlog.spill_delay;
            backlog.spills_up_to = latest_sent();
        }
        let spill_at = backlog.spill_at;
        Some(self.drop_expired(cx).map_or(spill_at, |deadline| deadline.min(spill_at)))
    }

    fn discard(&mut self, latest: u64, cx: &mut Context<'_>) -> usize {
        let mut count = 0;
        while self.poll_oldest(cx).is_some_and(|number| number <= latest) {
            self.buffered.pop_front();
            count += 1;
        }
        count
    }

    fn is_finished(&self) -> bool {
        !self.receiver.connected() && self.receiver.is_empty() && self.buffered.is_empty()
    }
}
