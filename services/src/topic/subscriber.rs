//! Topic subscribers, and the limit on their pending messages.

use std::fmt;
use std::ops::Deref;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::thread::{self, ThreadId};

use actix::{Message, Recipient};
use actix_memberlist::NodeId;
use actix_memberlist::internal::lock;

/// The maximum number of pending messages per subscriber. A message is pending from the time it enters the
/// subscriber's mailbox until the subscriber drops it. Further messages are discarded and reported as missed.
const MAX_PENDING: usize = 4096;

/// The message that a topic subscriber handles.
#[derive(Debug)]
pub enum TopicEvent<M: Send + Sync + 'static> {
    /// A published message.
    Message(TopicMessage<M>),
    /// The subscriber missed this many messages, because a node was unreachable, a queue was full, or the
    /// subscriber was too slow.
    Missed(u64),
}

impl<M: Send + Sync + 'static> Message for TopicEvent<M> {
    type Result = ();
}

/// A published message, shared by all subscribers on a node.
///
/// The message is pending until this value is dropped, and a subscriber can have at most 4,096 pending
/// messages. To keep the message for longer, clone `msg` and drop this value.
#[derive(Debug)]
pub struct TopicMessage<M: Send + Sync + 'static> {
    /// The node that published the message.
    pub from: NodeId,
    /// The message.
    pub msg: Arc<M>,
    is_kept: bool,
    _waiting: Option<PendingGuard<M>>,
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

/// An actor that is subscribed to a topic.
pub(crate) struct Subscriber<M: Send + Sync + 'static>(Arc<Inbox<M>>);

struct Inbox<M: Send + Sync + 'static> {
    to: Recipient<TopicEvent<M>>,
    waiting: AtomicUsize,
    /// The number of missed messages that have not been reported to the subscriber yet.
    missed: AtomicU64,
    /// A lock that keeps the subscriber's events in order. It is held while events are sent. If `flush`
    /// cannot acquire the lock, it leaves the reporting of missed messages to the thread that holds the lock.
    order: Mutex<()>,
    /// The thread that opened the subscriber's hub, on which the node may run the topic's connections.
    hub_thread: ThreadId,
    /// Whether the latest message was handled on another thread than `hub_thread`.
    is_elsewhere: AtomicBool,
}

impl<M: Send + Sync + 'static> Subscriber<M> {
    pub(crate) fn new(to: Recipient<TopicEvent<M>>, hub_thread: ThreadId) -> Self {
        let (waiting, missed, order, is_elsewhere) = Default::default();
        Self(Arc::new(Inbox { to, waiting, missed, order, hub_thread, is_elsewhere }))
    }

    /// Sends a retained message to a new subscriber, after reporting any missed messages. The limit on
    /// pending messages does not apply, because a new subscriber has had no time to handle messages yet.
    pub(crate) fn replay(&self, from: &NodeId, missed: u64, msg: Option<M>) {
        let to = &self.0.to;
        if missed > 0 {
            to.do_send(TopicEvent::Missed(missed));
        }
        if let Some(msg) = msg {
            let (from, msg) = (from.clone(), Arc::new(msg));
            to.do_send(TopicEvent::Message(TopicMessage { from, msg, is_kept: true, _waiting: None }));
        }
    }

    /// Sends a message to the subscriber, after reporting any missed messages.
    pub(crate) fn deliver(&self, from: &NodeId, missed: u64, msg: Option<&Arc<M>>, is_kept: bool) {
        let inbox = &self.0;
        let order = lock(&inbox.order);
        inbox.missed.fetch_add(missed, SeqCst);
        if inbox.waiting.load(SeqCst) >= MAX_PENDING {
            inbox.missed.fetch_add(u64::from(msg.is_some()), SeqCst);
        } else {
            inbox.report_missed();
            if let Some(msg) = msg {
                inbox.waiting.fetch_add(1, SeqCst);
                let (from, msg, _waiting) = (from.clone(), msg.clone(), Some(PendingGuard(inbox.clone())));
                inbox.to.do_send(TopicEvent::Message(TopicMessage { from, msg, is_kept, _waiting }));
            }
        }
        drop(order);
        inbox.flush();
    }

    /// Returns whether the subscriber runs on its hub's thread, and is still far from missing messages.
    pub(crate) fn keeps_up_on_hub_thread(&self) -> bool {
        !self.0.is_elsewhere.load(Relaxed) && self.0.waiting.load(SeqCst) < MAX_PENDING / 8
    }
}

impl<M: Send + Sync + 'static> Inbox<M> {
    fn report_missed(&self) {
        let missed = self.missed.swap(0, SeqCst);
        if missed > 0 {
            self.to.do_send(TopicEvent::Missed(missed));
        }
    }

    /// Tells the subscriber how many messages it has missed, but only after its pending messages have dropped
    /// to half of `MAX_PENDING`.
    fn flush(&self) {
        while self.waiting.load(SeqCst) <= MAX_PENDING / 2 && self.missed.load(SeqCst) > 0 {
            let Ok(_order) = self.order.try_lock() else { return };
            self.report_missed();
        }
    }
}

/// A guard that counts a message as pending for its subscriber.
struct PendingGuard<M: Send + Sync + 'static>(Arc<Inbox<M>>);

impl<M: Send + Sync + 'static> fmt::Debug for PendingGuard<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Waiting")
    }
}

impl<M: Send + Sync + 'static> Drop for PendingGuard<M> {
    fn drop(&mut self) {
        self.0.is_elsewhere.store(thread::current().id() != self.0.hub_thread, Relaxed);
        if self.0.waiting.fetch_sub(1, SeqCst) == MAX_PENDING / 2 + 1 {
            self.0.flush();
        }
    }
}
