//! Per-kind flow control on the receiving side. If a peer sends messages faster than their handler can
//! process them, this node asks the peer to pause that kind of message. Other kinds are unaffected.

use std::cell::RefCell;
use std::task::Waker;

use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::FlowControl;
use memberlist_protocol::wire::message::MAX_KIND;

use crate::handlers::HandlerTable;
use crate::runtime::inbox::keep_waker;

/// The message kinds that one peer must stop sending until the local handlers have caught up.
#[derive(Default)]
pub(crate) struct PausedKinds {
    /// The paused message kinds. The flag of each entry is true once the pause frame has been sent over the
    /// current connection.
    paused: RefCell<Vec<(HandlerName<'static>, bool)>>,
    /// Wakes the task that serves the link's main connection. That task sends the pause and resume frames.
    task: RefCell<Option<Waker>>,
}

impl PausedKinds {
    /// Schedules a pause frame that asks the peer to stop sending `kind`. Called when the handler's queue is
    /// full.
    pub(crate) fn add(&self, kind: HandlerName<'static>) {
        let mut paused = self.paused.borrow_mut();
        if paused.iter().all(|(known, _)| *known != kind) {
            paused.push((kind, false));
            drop(paused);
            self.task.borrow().iter().for_each(Waker::wake_by_ref);
        }
    }

    /// Marks all pause frames as unsent, so that they are sent again. A pause applies only to the connection
    /// on which it was sent, so this is called whenever the link's main connection is re-established.
    pub(crate) fn begin(&self) {
        self.paused.borrow_mut().iter_mut().for_each(|(_, sent)| *sent = false);
    }

    /// Returns the message kinds for which no pause frame has been sent yet, and marks their frames as sent.
    pub(crate) fn unsent(&self) -> Vec<HandlerName<'static>> {
        let mut paused = self.paused.borrow_mut();
        paused
            .iter_mut()
            .filter_map(|(kind, sent)| (!std::mem::replace(sent, true)).then_some(*kind))
            .collect()
    }

    /// Calls `send` for each pause or resume frame that must be sent to the peer. `waker` is woken when the
    /// handler of a paused message kind has capacity again.
    pub(crate) fn send_changes(
        &self,
        handlers: &HandlerTable,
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
