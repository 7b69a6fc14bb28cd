//! Implements the `Recipient`s of peers, addresses and registered names.
//!
//! Each destination has a *forwarder*, which moves the messages from the [mailboxes](mailbox) of its `Recipient`s into
//! the send queue. It has one rule: **before a message is queued, so are the earlier messages for the same actor.** A
//! task on the node's thread does the forwarding. A direct call to the destination obeys the same rule, and therefore
//! first forwards the earlier messages itself.

use std::any::{Any, TypeId};
use std::ops::ControlFlow;
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, TryLockError};
use std::task::Context;
use std::time::{Duration, Instant};

use actix::{Addr, Recipient, WeakRecipient};
use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::membership::NodeId;
use tokio::task::yield_now;
use tokio::time::timeout_at;

use self::mailbox::{AnyMailbox, Mailbox, latest_sent};
pub use self::mailbox::{Forward, Forwarded, Waiting};
use self::merge::{Forwarder, IS_FORWARDING, MailboxKey};
use crate::context::NodeShared;
use crate::context::actor_messages::ToDelegates;
use crate::public_types::Stopped;
use crate::public_types::peer_message::PeerMessage;
use crate::runtime::{Restarts, after};

mod mailbox;
mod merge;

/// The capacity of a mailbox. `Recipient::do_send` ignores this limit.
const MAILBOX_CAPACITY: usize = 1024;

/// The time after which the task tries again if another thread has locked the mailboxes.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(1);

/// The receivers of a `Recipient`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination {
    /// A member's handlers with this number.
    Handler(NodeId, u64),
    /// The actors that are registered under this name.
    Name(Box<str>),
}

/// The forwarders of a node.
#[derive(Default)]
pub(crate) struct Forwarders {
    by_destination: Mutex<SortedMap<Destination, ForwarderHandle>>,
    /// Whether `by_destination` has any entry, so that a direct call needs no lock in an application without them.
    has_any: AtomicBool,
}

#[derive(Default)]
struct ForwarderHandle {
    /// A `WeakRecipient` for each mailbox. Equal `Recipient`s share a mailbox, so that the forwarder has few to read.
    recipients: SortedMap<MailboxKey, Box<dyn Any + Send>>,
    forwarder: Arc<Forwarder>,
}

impl Forwarders {
    /// Returns a `Recipient` whose messages are passed to `target`.
    pub(crate) fn recipient<M: PeerMessage<Result: Send>>(
        self: &Arc<Self>,
        shared: &NodeShared,
        target: impl Forward<M>,
    ) -> Result<Recipient<M>, Stopped> {
        if *shared.core.closing.borrow() {
            return Err(Stopped);
        }
        let destination = target.destination();
        let key = (TypeId::of::<M>(), target.settings());

        let mut forwarders = lock(&self.by_destination);
        let handle = forwarders.entry(destination.clone()).or_default();
        let is_new = handle.recipients.is_empty();
        let forwarder = handle.forwarder.clone();
        self.has_any.store(true, Relaxed);
        if let Some(existing) = handle.recipients.get(&key)
            && let Some(existing) = existing.downcast_ref::<WeakRecipient<M>>()
            && let Some(recipient) = existing.upgrade()
        {
            return Ok(recipient);
        }

        let (sender, receiver) = actix::dev::channel::channel(MAILBOX_CAPACITY);
        lock(&forwarder.added).push((key.clone(), Box::new(Mailbox::new(receiver, target))));
        forwarder.wakeup.0.notify_one();

        let recipient = Addr::new(sender).recipient();
        handle.recipients.insert(key, Box::new(recipient.downgrade()));
        drop(forwarders);

        if is_new {
            Task { forwarders: self.clone(), destination, forwarder }.spawn(shared)?;
        }
        Ok(recipient)
    }

    /// Queues the messages in `Recipient`s that must precede a direct call of this `kind`.
    #[inline]
    pub(crate) fn forward_earlier(&self, kind: &'static str, destination: impl FnOnce() -> Destination) {
        if self.has_any.load(Relaxed) && !IS_FORWARDING.get() {
            self.forward_earlier_to(kind, &destination());
        }
    }

    fn forward_earlier_to(&self, kind: &'static str, destination: &Destination) {
        let forwarder = lock(&self.by_destination).get(destination).map(|handle| handle.forwarder.clone());
        let Some(forwarder) = forwarder else { return };

        // A panic belongs to one of the earlier messages, and must neither reach this caller nor stop the rest.
        let latest = latest_sent();
        let mut mailboxes = lock(&forwarder.mailboxes);
        while forwarder.turn(&mut mailboxes, |turn| turn.forward_before_call(latest, kind)).is_err() {}
    }

    /// Returns a function that tells whether a message that has been sent by now is still in a `Recipient`.
    pub(crate) fn watch_messages(&self) -> impl Fn() -> bool {
        let latest = latest_sent();
        move || {
            self.count_mailboxes(|mailbox, cx| {
                usize::from(mailbox.poll_oldest(cx).is_some_and(|number| number <= latest))
            }) > 0
        }
    }

    /// Drops the messages in all `Recipient`s, and returns their number.
    pub(crate) fn discard(&self) -> usize {
        // A steady sender must not keep the node's thread in this loop.
        let latest = latest_sent();
        self.count_mailboxes(|mailbox, cx| mailbox.discard(latest, cx))
    }

    fn count_mailboxes(&self, count: impl Fn(&mut dyn AnyMailbox, &mut Context<'_>) -> usize) -> usize {
        let forwarders: Vec<_> =
            lock(&self.by_destination).values().map(|handle| handle.forwarder.clone()).collect();
        let count_one = |forwarder: &Arc<Forwarder>| {
            forwarder.turn(&mut lock(&forwarder.mailboxes), |turn| turn.sum(&count))
        };
        forwarders.iter().flat_map(count_one).sum()
    }
}

/// The task of a forwarder. It ends when all `Recipient`s have been dropped.
struct Task {
    forwarders: Arc<Forwarders>,
    destination: Destination,
    forwarder: Arc<Forwarder>,
}

impl Task {
    fn spawn(self, shared: &NodeShared) -> Result<(), Stopped> {
        let restarts = Restarts::new(&shared.core, "recipient");
        let spawn = async move { restarts.spawn_task(async move || self.run().await) };
        shared.mailboxes.delegates.push_unbounded(ToDelegates::Work(Box::pin(spawn))).map_err(|_| Stopped)
    }

    async fn run(&self) {
        loop {
            let ControlFlow::Continue(due) = self.take_turn() else { return };
            let mut woken = pin!(self.forwarder.wakeup.0.notified());
            if woken.as_mut().enable() {
                yield_now().await;
            } else if let Some(due) = due {
                let _ = timeout_at(due.into(), woken).await;
            } else {
                woken.await;
            }
        }
    }

    fn take_turn(&self) -> ControlFlow<(), Option<Instant>> {
        // A message that is sent after this point must wait for the next turn, because the sender's previous message
        // may reach a mailbox that has already been found empty.
        let latest = latest_sent();
        let mut mailboxes = match self.forwarder.mailboxes.try_lock() {
            Ok(mailboxes) => mailboxes,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            // A direct call is forwarding, which may take long.
            Err(TryLockError::WouldBlock) => return ControlFlow::Continue(Some(after(BUSY_RETRY_DELAY))),
        };
        let due = self.forwarder.turn(&mut mailboxes, |turn| turn.forward_batch(latest));
        let due = due.unwrap_or_else(|panic| resume_unwind(Box::new(panic)));
        if !mailboxes.iter().any(|(_, mailbox)| mailbox.is_finished()) {
            return ControlFlow::Continue(due);
        }

        // No mailbox gets a new `Recipient` while this lock is held.
        let mut forwarders = lock(&self.forwarders.by_destination);
        let Some(handle) = forwarders.get_mut(&self.destination) else { return ControlFlow::Break(()) };
        for (key, _) in mailboxes.extract_if(.., |(_, mailbox)| mailbox.is_finished()) {
            handle.recipients.remove(&key);
        }
        // Unlike `mailboxes`, this table includes the mailboxes that have just been added.
        if !handle.recipients.is_empty() {
            return ControlFlow::Continue(due);
        }
        forwarders.remove(&self.destination);
        self.forwarders.has_any.store(!forwarders.is_empty(), Relaxed);
        ControlFlow::Break(())
    }
}

impl Drop for Task {
    /// Closes the mailboxes when the node stops, so that their senders get errors.
    fn drop(&mut self) {
        let mut forwarders = lock(&self.forwarders.by_destination);
        if forwarders
            .get(&self.destination)
            .is_some_and(|handle| Arc::ptr_eq(&handle.forwarder, &self.forwarder))
        {
            forwarders.remove(&self.destination);
        }
    }
}
