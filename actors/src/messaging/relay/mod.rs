//! Implements the `Recipient`s of peers, addresses and registered names.
//!
//! One task, called the relay, reads the mailboxes of all `Recipient`s for one destination. It forwards their messages
//! in the order of sending. Only a message whose type is at its limit can be overtaken, and only by the messages of
//! other mailboxes.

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
pub use self::mailbox::{Forwarder, Relayed, Waiting};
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

/// The message type of a mailbox, and its [`Forwarder::settings`].
type MailboxKey = (TypeId, String);

enum Command {
    /// The function completes the mailbox on the node's thread.
    Add(MailboxKey, Box<dyn FnOnce() -> Box<dyn AnyMailbox> + Send>),
    /// The relay drops the sender once it has forwarded the messages that precede this command.
    Flush(oneshot::Sender<()>),
    /// The relay drops its waiting messages, and responds with their number.
    Discard(oneshot::Sender<usize>),
}

/// The relays of a node, by [`Forwarder::destination`].
#[derive(Default)]
pub(crate) struct Relays(Mutex<SortedMap<String, RelayAddress>>);

struct RelayAddress {
    /// A `WeakRecipient` for each mailbox. Equal `Recipient`s share a mailbox, so that the relay has few to read.
    recipients: SortedMap<MailboxKey, Box<dyn Any + Send>>,
    commands: mpsc::UnboundedSender<Command>,
}

impl Relays {
    /// Returns a `Recipient` whose messages are passed to `forwarder` on the node's thread.
    pub(crate) fn recipient<M: PeerMessage<Result: Send>>(
        self: &Arc<Self>,
        shared: &NodeShared,
        forwarder: impl Forwarder<M>,
    ) -> Result<Recipient<M>, Stopped> {
        if *shared.core.closing.borrow() {
            return Err(Stopped);
        }
        let destination = match M::LANE {
            Lane::Ordered => forwarder.destination(),
            Lane::Urgent | Lane::Bulk => format!("type {} for {}", M::KIND, forwarder.destination()),
        };
        let key = (TypeId::of::<M>(), forwarder.settings());

        let mut relays = lock(&self.0);
        let relay = relays.entry(destination.clone()).or_insert_with(|| self.start(shared, destination));
        let known = relay.recipients.get(&key).and_then(|known| known.downcast_ref());
        if let Some(recipient) = known.and_then(WeakRecipient::<M>::upgrade) {
            return Ok(recipient);
        }

        let (sender, receiver) = actix::dev::channel::channel(MAILBOX_CAPACITY);
        let create = move || Box::new(Mailbox::new(receiver, forwarder)) as Box<dyn AnyMailbox>;
        relay.commands.send(Command::Add(key.clone(), Box::new(create))).map_err(|_| Stopped)?;

        let recipient = Addr::new(sender).recipient();
        relay.recipients.insert(key, Box::new(recipient.downgrade()));
        Ok(recipient)
    }

    /// Waits until the messages that were sent before this call are in the send queues. At the deadline, drops all
    /// waiting messages. Returns the number of dropped messages.
    pub(crate) async fn flush(&self, deadline: Instant) -> usize {
        match timeout_at(deadline.into(), self.command_all(Command::Flush)).await {
            Ok(_) => 0,
            Err(_) => self.command_all(Command::Discard).await.into_iter().sum(),
        }
    }

    async fn command_all<T>(&self, command: fn(oneshot::Sender<T>) -> Command) -> Vec<T> {
        let mut pending = Vec::new();
        for relay in lock(&self.0).values() {
            let (reply, response) = oneshot::channel();
            let _ = relay.commands.send(command(reply));
            pending.push(response);
        }
        join_all(pending).await.into_iter().flatten().collect()
    }

    fn start(self: &Arc<Self>, shared: &NodeShared, destination: String) -> RelayAddress {
        let (sender, commands) = mpsc::unbounded_channel();
        let relays = self.clone();
        let restarts = Restarts::new(&shared.core, "recipient");
        let spawn = async move {
            let mut relay = Relay {
                relays,
                destination,
                commands,
                mailboxes: Vec::new(),
                by_number: BinaryHeap::new(),
                flushes: Vec::new(),
            };
            // tokio's cooperative budget would hide new mailboxes, whose messages would then be overtaken.
            restarts.spawn_task(async move || unconstrained(poll_fn(|cx| relay.poll(cx))).await);
        };

        // If the node has stopped, this closes the channel, which the caller reports.
        let _ = shared.mailboxes.delegates.push_unbounded(ToDelegates::Work(Box::pin(spawn)));
        RelayAddress { recipients: SortedMap::new(), commands: sender }
    }
}

struct Relay {
    relays: Arc<Relays>,
    destination: String,
    commands: mpsc::UnboundedReceiver<Command>,
    mailboxes: Vec<(MailboxKey, Box<dyn AnyMailbox>)>,
    /// The indices of the mailboxes that can forward a message, by the number of that message.
    by_number: BinaryHeap<Reverse<(u64, usize)>>,
    /// Each pending flush, with the number of the last message that it waits for.
    flushes: Vec<(u64, oneshot::Sender<()>)>,
}

impl Relay {
    /// Forwards messages. Returns `Ready` when all `Recipient`s have been dropped.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // A message that is sent after this point must wait for the next call, because the sender's previous message
        // may reach a mailbox that has already been found empty.
        let latest = latest_sent();
        while let Poll::Ready(Some(command)) = self.commands.poll_recv(cx) {
            self.execute(command, cx);
        }

        self.by_number.clear();
        for (index, (_, mailbox)) in self.mailboxes.iter_mut().enumerate() {
            self.by_number.extend(mailbox.next_number(cx).map(|number| Reverse((number, index))));
        }

        let mut forwarded = 0;
        let mut is_blocked = false;
        while let Some(Reverse((number, index))) = self.by_number.pop() {
            if number > latest || forwarded == MAX_MESSAGES_PER_POLL {
                cx.waker().wake_by_ref();
                break;
            }
            let (_, mailbox) = &mut self.mailboxes[index];
            if mailbox.is_waiting() {
                is_blocked = true;
                break;
            }
            mailbox.forward_next();
            forwarded += 1;
            self.by_number.extend(mailbox.next_number(cx).map(|number| Reverse((number, index))));
        }

        for (_, mailbox) in &mut self.mailboxes {
            if is_blocked || mailbox.is_waiting() {
                mailbox.drop_expired(cx);
            }
        }

        let mailboxes = &self.mailboxes;
        self.flushes
            .retain(|(last, _)| mailboxes.iter().any(|(_, mailbox)| mailbox.has_message_up_to(*last)));
        self.remove_finished()
    }

    fn execute(&mut self, command: Command, cx: &mut Context<'_>) {
        match command {
            Command::Add(key, create) => self.mailboxes.push((key, create())),
            Command::Flush(done) => self.flushes.push((latest_sent(), done)),
            Command::Discard(reply) => {
                let discarded = self.mailboxes.iter_mut().map(|(_, mailbox)| mailbox.discard(cx)).sum();
                let _ = reply.send(discarded);
            }
        }
    }

    /// Removes the mailboxes without `Recipient`s and messages. Returns `Ready` if no mailbox remains.
    fn remove_finished(&mut self) -> Poll<()> {
        if !self.mailboxes.iter().any(|(_, mailbox)| mailbox.is_finished()) {
            return Poll::Pending;
        }

        // No mailbox gets a new `Recipient` while this lock is held.
        let mut relays = lock(&self.relays.0);
        let Some(address) = relays.get_mut(&self.destination) else { return Poll::Ready(()) };
        for (key, _) in self.mailboxes.extract_if(.., |(_, mailbox)| mailbox.is_finished()) {
            address.recipients.remove(&key);
        }
        if !address.recipients.is_empty() {
            return Poll::Pending;
        }
        relays.remove(&self.destination);
        Poll::Ready(())
    }
}
