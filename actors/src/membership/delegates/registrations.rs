//! Keeps the application's registrations through a panic of Delegates.
//!
//! Calls such as `serve` return before Delegates handles them, so their callers cannot be notified of a panic.
//! Each command is therefore handled in two steps. The first step, `prepare`, only borrows the command, and is
//! repeated after a panic. The second step, `on_message`, moves the command's contents into the node.

use std::sync::atomic::Ordering::Relaxed;

use super::{Delegates, EVENT_BYTES};
use crate::context::actor_messages::{Backlog, ToDelegates};
use crate::metrics::actor_names::DELEGATES;
use crate::public_types::{MemberEvent, Replay};
use crate::runtime::inbox::{BATCH, Named};
use crate::runtime::subscribers::unsubscribe;
use crate::runtime::{Inbox, NewSubscription};

/// Returns an unfinished command to the inbox when a panic unwinds. The restart policy limits the attempts.
struct RetryGuard<'a> {
    inbox: &'a Inbox<ToDelegates>,
    /// The message that is being prepared. Taking it disarms the guard.
    message: Option<ToDelegates>,
}

impl Drop for RetryGuard<'_> {
    fn drop(&mut self) {
        if let Some(command) = self.message.take().filter(is_from_application) {
            self.inbox.put_back(command);
        }
    }
}

/// Returns whether `message` is a command of the application. Only those are retried. Input from peers is not,
/// because one message that causes a panic could then stop the node.
fn is_from_application(message: &ToDelegates) -> bool {
    match message {
        ToDelegates::Share(_)
        | ToDelegates::Subscribe(_)
        | ToDelegates::Serve(_)
        | ToDelegates::Run(_)
        | ToDelegates::Work(_)
        | ToDelegates::Unsubscribe { .. } => true,
        ToDelegates::Events { .. }
        | ToDelegates::User { .. }
        | ToDelegates::Deliver { .. }
        | ToDelegates::Admit { .. }
        | ToDelegates::Export { .. }
        | ToDelegates::HandOverStates { .. }
        | ToDelegates::MergeShared { .. } => false,
    }
}

impl Delegates {
    /// Handles a registration from the builder, before the actor starts.
    pub(crate) fn register(&self, registration: ToDelegates) {
        self.prepare(&registration);
        self.on_message(registration);
    }

    /// Handles up to [`BATCH`] messages from the inbox.
    pub(super) fn handle_inbox(&self) {
        let inbox = &self.node.shared.mailboxes.delegates;
        for _ in 0..BATCH {
            let mut guard = RetryGuard { inbox, message: inbox.take() };
            let Some(message) = &guard.message else { return };
            self.node.core.hooks.fail_point(DELEGATES, message.kind());
            self.prepare(message);

            // The second step consumes the message, so a panic from here on is not retried.
            if let Some(message) = guard.message.take() {
                self.on_message(message);
            }
        }
    }

    /// Performs the part of a command that can be repeated.
    fn prepare(&self, message: &ToDelegates) {
        match message {
            ToDelegates::Subscribe(subscription) => self.replay(subscription),
            ToDelegates::Share(registration) => self.remove_shared_state(registration.key),
            ToDelegates::Unsubscribe { number, backlog } => self.unsubscribe(*number, backlog),
            _ => {}
        }
    }

    /// Queues the current members for a new subscriber, in the form that it has requested.
    fn replay(&self, subscription: &NewSubscription<MemberEvent>) {
        let Some(queue) = &subscription.queue else { return };
        let view = &self.state.borrow().view;

        match subscription.replay {
            Replay::Snapshot => {
                queue.push(MemberEvent::Snapshot(view.clone()), EVENT_BYTES);
            }
            Replay::Events => {
                for member in view.alive() {
                    let event = MemberEvent::Joined { rev: view.rev(), member: member.clone() };
                    queue.push(event, EVENT_BYTES);
                }
            }
            Replay::None => {}
        }
    }

    /// Removes the subscription `number`. The number does not reveal the kind of subscription, so it is removed from
    /// every list.
    fn unsubscribe(&self, number: u64, backlog: &Backlog) {
        let mut state = self.state.borrow_mut();
        unsubscribe(&mut state.subscribers, number);
        state.shared_states.retain(|registration| registration.number != number);
        self.node.shared_state_count.store(state.shared_states.len(), Relaxed);
        drop(state);

        self.node.local_messaging.handlers.remove(number, backlog);
        self.node.core.node_events.remove(number);
        self.node.core.link_events.remove(number);
        self.node.core.pings.remove(number);
    }
}
