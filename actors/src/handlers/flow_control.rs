//! Flow control for each kind of message: a peer whose messages come faster than their handler
//! takes them is told to pause that kind. Its other kinds go on.

use std::cell::RefCell;
use std::task::Waker;

use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::FlowControl;
use memberlist_protocol::wire::message::MAX_KIND;

use crate::handlers::Handlers;
use crate::runtime::inbox::keep_waker;

/// The kinds that one peer has to pause.
#[derive(Default)]
pub(crate) struct PausedKinds {
    /// Each with a flag that the pause was sent over the present connection.
    paused: RefCell<Vec<(HandlerName<'static>, bool)>>,
    /// Wakes the task of the main connection, which sends pauses and their ends.
    task: RefCell<Option<Waker>>,
}

impl PausedKinds {
    /// Adds a kind whose handler has a full queue.
    pub(crate) fn add(&self, kind: HandlerName<'static>) {
        let mut paused = self.paused.borrow_mut();
        if paused.iter().all(|(known, _)| *known != kind) {
            paused.push((kind, false));
            drop(paused);
            self.task.borrow().iter().for_each(Waker::wake_by_ref);
        }
    }

    /// Marks all pauses as not sent, since those before have ended with the last main connection.
    pub(crate) fn begin(&self) {
        self.paused.borrow_mut().iter_mut().for_each(|(_, sent)| *sent = false);
    }

    /// The kinds whose pause was not sent yet. It counts as sent from then on.
    pub(crate) fn unsent(&self) -> Vec<HandlerName<'static>> {
        let mut paused = self.paused.borrow_mut();
        paused
            .iter_mut()
            .filter_map(|(kind, sent)| (!std::mem::replace(sent, true)).then_some(*kind))
            .collect()
    }

    /// Passes new pauses, and ends of pauses, to `send`. `waker` is woken when a handler has room
    /// again.
    pub(crate) fn send_changes(
        &self,
        handlers: &Handlers,
        waker: &Waker,
        mut send: impl FnMut(FlowControl<'_>),
    ) {
        keep_waker(&mut self.task.borrow_mut(), waker);
        self.paused.borrow_mut().retain_mut(|(kind, sent)| {
            let has_room = handlers.is_half_free(*kind, waker);
            let mut room = [0; MAX_KIND];
            match (has_room, std::mem::replace(sent, true)) {
                (true, true) => send(FlowControl::Resume(kind.write(&mut room))),
                (false, false) => send(FlowControl::Pause(kind.write(&mut room))),
                _ => {}
            }
            !has_room
        });
    }
}
