//! Implements the `Recipient`s of peers, addresses and registered names.
//!
//! One task, called the forwarder, reads the mailboxes of all `Recipient`s for one destination. It forwards their
//! messages in the order of sending. Only a message that waits for a slow handler can be overtaken, and only by the
//! messages of other mailboxes.
//!
//! Each message gets an increasing number when it is sent. The forwarder merges the mailboxes by those numbers.

use std::any::{Any, TypeId};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Instant;

use actix::{Addr, Recipient, WeakRecipient};
use futures_util::future::join_all;
use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::link::Lane;
use tokio::sync::{mpsc, oneshot};
use tokio::task::unconstrained;
use tokio::time::timeout_at;

use self::mailbox::{AnyMailbox, Mailbox, latest_sent};
pub use self::mailbox::{Forward, Forwarded, Waiting};
use crate::context::NodeShared;
use crate::context::actor_messages::ToDelegates;
use crate::public_types::Stopped;
use crate::public_types::peer_message::PeerMessage;
use crate::runtime::Restarts;

mod mailbox;

/// The capacity of a mailbox. `Recipient::do_send` ignores this limit.
const MAILBOX_CAPACITY: usize = 1024;

/// The number of messages to forward before yielding to other tasks, as in actix's mailbox.
const MAX_MESSAGES_PER_POLL: usize = 256;

/// The message type of a mailbox, and its [`Forward::settings`].
type MailboxKey = (TypeId, String);

enum Command {
    /// Adds a mailbox. A mailbox is not `Send`, so the function creates it on the node's thread.
    Add(MailboxKey, Box<dyn FnOnce() -> Box<dyn AnyMailbox> + Send>),
    /// The forwarder drops the sender once it has forwarded the messages that precede this command.
    Flush(oneshot::Sender<()>),
    /// The forwarder drops its waiting messages, and responds with their number.
    Discard(oneshot::Sender<usize>),
}

/// The forwarders of a node, by [`Forward::destination`].
#[derive(Default)]
pub(crate) struct Forwarders {
    by_destination: Mutex<SortedMap<String, ForwarderHandle>>,
}

/// The part of a running [`Forwarder`] that other threads use.
struct ForwarderHandle {
    /// A `WeakRecipient` for each mailbox. Equal `Recipient`s share a mailbox, so that the forwarder has few to read.
    recipients: SortedMap<MailboxKey, Box<dyn Any + Send>>,
    commands: mpsc::UnboundedSender<Command>,
}

impl Forwarders {
    /// Returns a `Recipient` whose messages are passed to `target` on the node's thread.
    pub(crate) fn recipient<M: PeerMessage<Result: Send>>(
        self: &Arc<Self>,
        shared: &NodeShared,
        target: impl Forward<M>,
    ) -> Result<Recipient<M>, Stopped> {
        if *shared.core.closing.borrow() {
            return Err(Stopped);
        }

        // Only the types of the ordered lane share a forwarder. Each urgent or bulk type has its own.
        let destination = match M::LANE {
            Lane::Ordered => target.destination(),
            Lane::Urgent | Lane::Bulk => format!("type {} for {}", M::KIND, target.destination()),
        };
        let key = (TypeId::of::<M>(), target.settings());

        let mut forwarders = lock(&self.by_destination);
        let forwarder =
            forwarders.entry(destination.clone()).or_insert_with(|| self.start(shared, destination));
        if let Some(existing) = forwarder.recipients.get(&key)
            && let Some(existing) = existing.downcast_ref::<WeakRecipient<M>>()
            && let Some(recipient) = existing.upgrade()
        {
            return Ok(recipient);
        }

        let (sender, receiver) = actix::dev::channel::channel(MAILBOX_CAPACITY);
        let create_mailbox = move || -> Box<dyn AnyMailbox> { Box::new(Mailbox::new(receiver, target)) };
        let command = Command::Add(key.clone(), Box::new(create_mailbox));
        forwarder.commands.send(command).map_err(|_| Stopped)?;

        let recipient = Addr::new(sender).recipient();
        forwarder.recipients.insert(key, Box::new(recipient.downgrade()));
        Ok(recipient)
    }

    /// Waits until the messages that were sent before this call are in the send queues. At the deadline, drops all
    /// waiting messages. Returns the number of dropped messages.
    pub(crate) async fn flush(&self, deadline: Instant) -> usize {
        let flushed = timeout_at(deadline.into(), self.command_all(Command::Flush)).await;
        if flushed.is_ok() {
            return 0;
        }
        let dropped_by_forwarder = self.command_all(Command::Discard).await;
        dropped_by_forwarder.into_iter().sum()
    }

    /// Sends a command to every forwarder, and waits until each of them has responded or dropped the response channel.
    async fn command_all<T>(&self, command: fn(oneshot::Sender<T>) -> Command) -> Vec<T> {
        let mut pending = Vec::new();
        for forwarder in lock(&self.by_destination).values() {
            let (responder, response) = oneshot::channel();
            let _ = forwarder.commands.send(command(responder));
            pending.push(response);
        }
        join_all(pending).await.into_iter().flatten().collect()
    }

    /// Starts the forwarder for `destination` on the node's thread.
    fn start(self: &Arc<Self>, shared: &NodeShared, destination: String) -> ForwarderHandle {
        let (sender, commands) = mpsc::unbounded_channel();
        let forwarders = self.clone();
        let restarts = Restarts::new(&shared.core, "recipient");
        let spawn_forwarder = async move {
            let mut forwarder = Forwarder {
                forwarders,
                destination,
                commands,
                mailboxes: Vec::new(),
                oldest_messages: BinaryHeap::new(),
                flushes: Vec::new(),
            };
            // tokio's cooperative budget would hide new mailboxes, whose messages would then be overtaken.
            restarts.spawn_task(async move || unconstrained(poll_fn(|cx| forwarder.poll(cx))).await);
        };

        // If the node has stopped, this closes the channel, which the caller reports.
        let _ = shared.mailboxes.delegates.push_unbounded(ToDelegates::Work(Box::pin(spawn_forwarder)));
        ForwarderHandle { recipients: SortedMap::new(), commands: sender }
    }
}

/// The state of the task that forwards the messages for one destination.
struct Forwarder {
    forwarders: Arc<Forwarders>,
    destination: String,
    commands: mpsc::UnboundedReceiver<Command>,
    mailboxes: Vec<(MailboxKey, Box<dyn AnyMailbox>)>,
    /// The oldest message of each mailbox, with the lowest number on top. Omits the messages that may be overtaken.
    oldest_messages: BinaryHeap<Reverse<OldestMessage>>,
    flushes: Vec<PendingFlush>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct OldestMessage {
    number: u64,
    mailbox_index: usize,
}

struct PendingFlush {
    /// The number of the last message that the flush waits for.
    last_number: u64,
    /// Dropping this sender completes the flush.
    _done: oneshot::Sender<()>,
}

impl Forwarder {
    /// Forwards messages. Returns `Ready` when all `Recipient`s have been dropped.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // A message that is sent after this point must wait for the next call, because the sender's previous message
        // may reach a mailbox that has already been found empty.
        let latest = latest_sent();
        while let Poll::Ready(Some(command)) = self.commands.poll_recv(cx) {
            self.execute(command, cx);
        }

        let is_blocked = self.forward_up_to(latest, cx);
        // Requests can expire only in a mailbox that cannot forward.
        for (_, mailbox) in &mut self.mailboxes {
            if is_blocked || mailbox.is_waiting() {
                mailbox.drop_expired(cx);
            }
        }

        self.complete_flushes();
        self.remove_finished()
    }

    /// Forwards messages in order, up to the number `latest`. Returns whether all mailboxes are blocked, because the
    /// oldest message waits for capacity in the send queue.
    fn forward_up_to(&mut self, latest: u64, cx: &mut Context<'_>) -> bool {
        self.oldest_messages.clear();
        for mailbox_index in 0..self.mailboxes.len() {
            self.note_oldest_message(mailbox_index, cx);
        }

        let mut forwarded = 0;
        while let Some(Reverse(OldestMessage { number, mailbox_index })) = self.oldest_messages.pop() {
            let is_for_next_poll = number > latest || forwarded == MAX_MESSAGES_PER_POLL;
            if is_for_next_poll {
                cx.waker().wake_by_ref();
                break;
            }
            let (_, mailbox) = &mut self.mailboxes[mailbox_index];
            // The oldest message of all waits for capacity, and no other message may overtake it.
            if mailbox.is_waiting() {
                return true;
            }

            mailbox.forward_next();
            forwarded += 1;
            self.note_oldest_message(mailbox_index, cx);
        }
        false
    }

    /// Polls a mailbox, and adds its oldest message to `oldest_messages`.
    fn note_oldest_message(&mut self, mailbox_index: usize, cx: &mut Context<'_>) {
        let (_, mailbox) = &mut self.mailboxes[mailbox_index];
        if let Some(number) = mailbox.poll_oldest_number(cx) {
            self.oldest_messages.push(Reverse(OldestMessage { number, mailbox_index }));
        }
    }

    /// Completes the flushes whose messages are all in the send queue.
    fn complete_flushes(&mut self) {
        // Removing a flush drops its sender, which completes it.
        self.flushes.retain(|flush| {
            self.mailboxes.iter().any(|(_, mailbox)| mailbox.has_message_up_to(flush.last_number))
        });
    }

    fn execute(&mut self, command: Command, cx: &mut Context<'_>) {
        match command {
            Command::Add(key, create_mailbox) => self.mailboxes.push((key, create_mailbox())),
            Command::Flush(done) => {
                self.flushes.push(PendingFlush { last_number: latest_sent(), _done: done });
            }
            Command::Discard(responder) => {
                let mut discarded = 0;
                for (_, mailbox) in &mut self.mailboxes {
                    discarded += mailbox.discard(cx);
                }
                let _ = responder.send(discarded);
            }
        }
    }

    /// Removes the mailboxes without `Recipient`s and messages. Returns `Ready` if no mailbox remains.
    fn remove_finished(&mut self) -> Poll<()> {
        if !self.mailboxes.iter().any(|(_, mailbox)| mailbox.is_finished()) {
            return Poll::Pending;
        }

        // No mailbox gets a new `Recipient` while this lock is held.
        let mut forwarders = lock(&self.forwarders.by_destination);
        let Some(handle) = forwarders.get_mut(&self.destination) else { return Poll::Ready(()) };
        for (key, _) in self.mailboxes.extract_if(.., |(_, mailbox)| mailbox.is_finished()) {
            handle.recipients.remove(&key);
        }
        // Unlike `self.mailboxes`, this table includes the mailboxes whose `Add` command is still queued.
        if !handle.recipients.is_empty() {
            return Poll::Pending;
        }

        forwarders.remove(&self.destination);
        Poll::Ready(())
    }
}
