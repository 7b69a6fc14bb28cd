//! Topic subscribers, and the events that they receive.
//!
//! A message is *pending* from when it enters an actor's mailbox until the actor drops it. A subscriber with too many
//! pending messages is paused, and resumes when it has dropped enough of them. The subscribers of a topic on one node
//! belong to one hub.

use std::fmt;
use std::ops::Deref;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, ThreadId};

use actix::{Message, Recipient};
use actix_memberlist::NodeId;
use actix_memberlist::internal::{SavedSpan, lock};

/// The message that a topic subscriber handles.
#[derive(Debug)]
pub enum TopicEvent<M: Send + Sync + 'static> {
    /// A published message.
    Message(TopicMessage<M>),
    /// The subscriber missed this many messages, because a node was unreachable, a queue was full, or the
    /// subscriber was too slow.
    ///
    /// `Missed(0)` means that messages may have been lost, and that their number is unknown. A peer that crashes
    /// causes this event, because it may have had messages that it could not send.
    ///
    /// All subscribers receive `Missed(0)` when a peer is declared dead, and again when a partition may have
    /// ended. A peer that leaves causes it only if the peer cannot confirm that its messages have arrived, or
    /// does not run `Services`.
    Missed(u64),
}

impl<M: Send + Sync + 'static> Message for TopicEvent<M> {
    type Result = ();
}

/// A published message, shared by all subscribers on a node.
///
/// The message is pending until this value is dropped. A subscriber gets no further messages while it has 4,096
/// pending messages, or as few as 128 if the topic has thousands of subscribers on its node.
/// To keep the message for longer, clone `msg` and drop this value.
#[derive(Debug)]
pub struct TopicMessage<M: Send + Sync + 'static> {
    /// The node that published the message.
    pub from: NodeId,
    /// The message.
    pub msg: Arc<M>,
    is_kept: bool,
    _pending_guard: Option<PendingGuard<M>>,
}

impl<M: Send + Sync + 'static> TopicMessage<M> {
    /// Returns whether this is a retained message, which was published before the subscription began. See
    /// [`Topic::keep_last`](crate::Topic::keep_last).
    #[doc(alias = "retained")]
    pub fn is_kept(&self) -> bool {
        self.is_kept
    }
}

impl<M: Send + Sync + 'static> Deref for TopicMessage<M> {
    type Target = M;

    fn deref(&self) -> &M {
        &self.msg
    }
}

/// An event for all local subscribers of a topic.
pub(super) struct Event<M> {
    /// The number to report as [`TopicEvent::Missed`] before the message.
    pub(super) missed: Option<u64>,
    /// The message and its publisher.
    pub(super) message: Option<(NodeId, Arc<M>)>,
    pub(super) is_kept: bool,
    pub(super) span: SavedSpan,
}

impl<M> Clone for Event<M> {
    fn clone(&self) -> Self {
        Self { message: self.message.clone(), span: self.span.clone(), ..*self }
    }
}

/// The source of a subscriber's events.
pub(super) trait Source: Send + Sync {
    /// Called when a paused subscriber has capacity again.
    fn resume(self: Arc<Self>, subscriber: u64);
}

/// An actor that is subscribed to a topic.
pub(super) struct Subscriber<M: Send + Sync + 'static> {
    /// Identifies the subscriber within its hub.
    pub(super) id: u64,
    /// The index of the subscriber's [`Group`](super::group::Group).
    pub(super) group: usize,
    /// `None` once the subscription has ended.
    recipient: Mutex<Option<Recipient<TopicEvent<M>>>>,
    /// The number of messages that have entered the actor's mailbox, and that the actor has not dropped.
    pending: AtomicUsize,
    /// The source is notified when `pending` falls below this number. Zero unless the subscriber is paused.
    resume_below: AtomicUsize,
    source: Weak<dyn Source>,
    /// The thread that opened the subscriber's hub, on which the node may run the topic's connections.
    hub_thread: ThreadId,
    /// Whether the latest message was handled on another thread than `hub_thread`.
    is_on_other_thread: AtomicBool,
}

impl<M: Send + Sync + 'static> Subscriber<M> {
    pub(super) fn new(
        id: u64,
        group: usize,
        recipient: Recipient<TopicEvent<M>>,
        source: Weak<dyn Source>,
        hub_thread: ThreadId,
    ) -> Self {
        Self {
            id,
            group,
            recipient: Mutex::new(Some(recipient)),
            pending: AtomicUsize::new(0),
            resume_below: AtomicUsize::new(0),
            source,
            hub_thread,
            is_on_other_thread: AtomicBool::new(false),
        }
    }

    pub(super) fn pending(&self) -> usize {
        self.pending.load(SeqCst)
    }

    pub(super) fn is_on_hub_thread(&self) -> bool {
        !self.is_on_other_thread.load(Relaxed)
    }

    /// Sends `events` to the actor until it has `max_pending` messages. Returns the number of events that were sent,
    /// or `None` if the subscription has ended.
    pub(super) fn send<'a>(
        self: &Arc<Self>,
        events: impl Iterator<Item = &'a Event<M>>,
        max_pending: usize,
    ) -> Option<usize> {
        let guard = lock(&self.recipient);
        let recipient = guard.as_ref()?;
        let capacity = max_pending.saturating_sub(self.pending());

        let mut sent = 0;
        for event in events.take(capacity) {
            if let Some(missed) = event.missed {
                recipient.do_send(TopicEvent::Missed(missed));
            }
            if let Some((from, msg)) = event.message.clone() {
                // The message's `PendingGuard` decrements this count.
                self.pending.fetch_add(1, SeqCst);
                let pending_guard = Some(PendingGuard { subscriber: self.clone() });
                let message =
                    TopicMessage { from, msg, is_kept: event.is_kept, _pending_guard: pending_guard };
                event.span.in_scope(|| recipient.do_send(TopicEvent::Message(message)));
            }
            sent += 1;
        }
        Some(sent)
    }

    /// Asks to be resumed when fewer than `resume_below` messages are pending. Returns `false` if that is already the
    /// case, or if the subscription has ended.
    pub(super) fn pause(&self, resume_below: usize) -> bool {
        // Store the limit before reading the count. `PendingGuard` accesses them in the opposite order, so no
        // resumption is lost.
        self.resume_below.store(resume_below, SeqCst);
        let is_paused = self.pending() >= resume_below && lock(&self.recipient).is_some();
        if !is_paused {
            self.unpause();
        }
        is_paused
    }

    pub(super) fn unpause(&self) {
        self.resume_below.store(0, SeqCst);
    }

    /// Ends the subscription. Returns the actor's address, because dropping it may run application code.
    pub(super) fn cancel(&self) -> Option<Recipient<TopicEvent<M>>> {
        lock(&self.recipient).take()
    }
}

/// Sends a retained message to a new subscriber, after reporting any missed messages. The message does not count as
/// pending, because a new subscriber has had no time to handle messages yet.
pub(super) fn replay<M: Send + Sync>(
    recipient: &Recipient<TopicEvent<M>>,
    from: &NodeId,
    missed: u64,
    msg: Option<M>,
) {
    if missed > 0 {
        recipient.do_send(TopicEvent::Missed(missed));
    }
    if let Some(msg) = msg {
        let message =
            TopicMessage { from: from.clone(), msg: Arc::new(msg), is_kept: true, _pending_guard: None };
        recipient.do_send(TopicEvent::Message(message));
    }
}

/// A guard that counts a message as pending for its subscriber.
struct PendingGuard<M: Send + Sync + 'static> {
    subscriber: Arc<Subscriber<M>>,
}

impl<M: Send + Sync + 'static> fmt::Debug for PendingGuard<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Waiting")
    }
}

/// Records on which thread the actor has handled the message, and resumes a paused subscriber that has capacity again.
impl<M: Send + Sync + 'static> Drop for PendingGuard<M> {
    fn drop(&mut self) {
        let subscriber = &self.subscriber;
        let is_on_other_thread = thread::current().id() != subscriber.hub_thread;
        subscriber.is_on_other_thread.store(is_on_other_thread, Relaxed);

        // `pending_before` is at least 1, so the condition is false while the subscriber is not paused.
        let pending_before = subscriber.pending.fetch_sub(1, SeqCst);
        let has_capacity_again = pending_before <= subscriber.resume_below.load(SeqCst);
        if has_capacity_again && let Some(source) = subscriber.source.upgrade() {
            source.resume(subscriber.id);
        }
    }
}
