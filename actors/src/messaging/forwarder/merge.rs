//! Merges the mailboxes of one destination in the order of sending.

use std::any::TypeId;
use std::cell::Cell;
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::time::Instant;

use memberlist_protocol::internal::lock;
use tokio::sync::Notify;

use super::mailbox::AnyMailbox;
use crate::supervisor::catch;

/// The number of messages to forward before yielding to other tasks, as in actix's mailbox.
const MAX_MESSAGES_PER_TURN: usize = 256;

thread_local! {
    /// Whether this thread has a [`Turn`]. Its calls must then forward nothing themselves.
    pub(super) static IS_FORWARDING: Cell<bool> = const { Cell::new(false) };
}

/// The message type of a mailbox, and its [`settings`](super::Forward::settings).
pub(super) type MailboxKey = (TypeId, String);

pub(super) type Mailboxes = Vec<(MailboxKey, Box<dyn AnyMailbox>)>;

/// The mailboxes of one destination.
#[derive(Default)]
pub(super) struct Forwarder {
    pub(super) mailboxes: Mutex<Mailboxes>,
    /// The new mailboxes. They have their own lock, because `mailboxes` stays locked while application code runs.
    pub(super) added: Mutex<Mailboxes>,
    pub(super) wakeup: Arc<Wakeup>,
}

/// Wakes a forwarder's task, whichever thread has polled its mailboxes.
#[derive(Default)]
pub(super) struct Wakeup(pub(super) Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl Forwarder {
    /// Runs `work` on the locked `mailboxes`. Fails with the text of a panic, such as one in a message's `Drop`.
    pub(super) fn turn<R>(
        &self,
        mailboxes: &mut Mailboxes,
        work: impl FnOnce(Turn<'_>) -> R,
    ) -> Result<R, String> {
        mailboxes.append(&mut lock(&self.added));
        let waker = Waker::from(self.wakeup.clone());

        IS_FORWARDING.set(true);
        let result = catch(|| work(Turn { mailboxes, cx: Context::from_waker(&waker) }));
        IS_FORWARDING.set(false);
        result
    }
}

/// The access of one thread to a forwarder's mailboxes.
pub(super) struct Turn<'a> {
    mailboxes: &'a mut Mailboxes,
    cx: Context<'a>,
}

/// The oldest message of a mailbox.
#[derive(Clone, Copy)]
struct Head {
    index: usize,
    number: u64,
}

impl Turn<'_> {
    /// Forwards the messages up to `latest` that must precede a direct call of this `kind`.
    pub(super) fn forward_before_call(mut self, latest: u64, kind: &'static str) {
        while let Some(head) = self.first_before(latest + 1, kind) {
            // A backlog may begin, which the task must watch.
            self.cx.waker().wake_by_ref();
            self.mailboxes[head.index].1.forward_oldest();
        }
    }

    /// Forwards a limited number of the messages up to `latest`. Returns the time at which a mailbox next has work.
    pub(super) fn forward_batch(mut self, latest: u64) -> Option<Instant> {
        let is_free = |mailbox: &dyn AnyMailbox, number| !mailbox.keeps(number);
        for _ in 0..MAX_MESSAGES_PER_TURN {
            let Some(oldest) = self.oldest(is_free).filter(|head| head.number <= latest) else { break };
            let first = self.first_needed_by(oldest);
            self.mailboxes[first.index].1.forward_oldest();
        }

        let due = self.mailboxes.iter_mut().filter_map(|(_, mailbox)| mailbox.maintain(&mut self.cx)).min();
        if self.oldest(is_free).is_some() {
            self.cx.waker().wake_by_ref();
        }
        due
    }

    pub(super) fn sum(mut self, count: impl Fn(&mut dyn AnyMailbox, &mut Context<'_>) -> usize) -> usize {
        self.mailboxes.iter_mut().map(|(_, mailbox)| count(&mut **mailbox, &mut self.cx)).sum()
    }

    /// Returns the oldest of the selected heads.
    fn oldest(&mut self, selects: impl Fn(&dyn AnyMailbox, u64) -> bool) -> Option<Head> {
        let heads = self.mailboxes.iter_mut().enumerate().filter_map(|(index, (_, mailbox))| {
            let number = mailbox.poll_oldest(&mut self.cx)?;
            (selects(&**mailbox, number) && mailbox.is_ready()).then_some(Head { index, number })
        });
        heads.min_by_key(|head| head.number)
    }

    /// Returns the first of the messages that must be queued before the message with this `number` and `kind`.
    fn first_before(&mut self, number: u64, kind: &'static str) -> Option<Head> {
        let earlier = self.oldest(|mailbox, other| other < number && mailbox.may_share_actor(kind))?;
        Some(self.first_needed_by(earlier))
    }

    /// Returns `head`, or the first message that must be queued before it.
    fn first_needed_by(&mut self, head: Head) -> Head {
        self.first_before(head.number, self.mailboxes[head.index].1.kind()).unwrap_or(head)
    }
}
