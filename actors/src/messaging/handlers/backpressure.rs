//! Per-kind flow control on the receiving side. If a peer sends messages faster than their handler can
//! process them, this node asks the peer to pause that kind of message. Other kinds are unaffected.
//!
//! A sender gives up a pause after `link_window`, so the pause is repeated while the handler makes progress.
//!
//! A link has a main connection, and a bulk connection for large messages. The main connection carries every pause
//! and every resume. The bulk connection also carries pauses, so that they precede the acknowledgement that lets the
//! peer send its next large message. A resume can overtake such a pause, in which case the peer ignores the pause.

use std::cell::RefCell;
use std::task::Waker;
use std::time::{Duration, Instant};

use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::FlowControl;
use memberlist_protocol::wire::message::MAX_KIND;

use crate::runtime::inbox::keep_waker;
use crate::runtime::now;

/// The interval at which a pause is repeated. It is half of the shortest `link_window`.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The time after which a paused handler without progress is logged.
const STUCK_THRESHOLD: Duration = Duration::from_secs(5);

/// The handlers, as their pauses see them. Each method wakes `waker` when the senders may be able to resume.
pub(crate) trait PausedHandlers {
    /// Returns whether each handler of `name` is at most half full, and its gate, if it has one, is open.
    fn poll_may_resume(&self, name: HandlerName<'static>, waker: &Waker) -> bool;

    /// Returns a number that changes while the handlers that keep the senders of `name` paused make progress.
    fn progress(&self, name: HandlerName<'static>, waker: &Waker) -> u64;

    /// Logs that those handlers have made no progress for [`STUCK_THRESHOLD`].
    fn warn_of_stuck(&self, name: HandlerName<'static>, waker: &Waker);
}

/// The message kinds that one peer must stop sending until the local handlers have caught up.
#[derive(Default)]
pub(crate) struct PausedKinds {
    pauses: RefCell<Vec<Pause>>,
    /// Wakes the task that serves the link's main connection. That task sends the pause and resume frames.
    connection_waker: RefCell<Option<Waker>>,
}

struct Pause {
    kind: HandlerName<'static>,
    /// Whether the pause frame has been sent over the current main connection.
    is_sent: bool,
    /// Whether a pause frame for this kind may be in flight on the bulk connection.
    is_sent_over_bulk: bool,
    /// The handler's progress at the last check.
    progress: u64,
    next_check: Instant,
    /// The time of the latest check that has found progress, or of the start of the pause.
    progressed_at: Instant,
}

impl Pause {
    /// Checks the handler's progress if a check is due. Returns whether the handler has made progress since the
    /// previous check.
    fn check_progress(&mut self, handlers: &dyn PausedHandlers, waker: &Waker) -> bool {
        let now = now();
        if now < self.next_check {
            return false;
        }
        self.next_check = now + PROGRESS_INTERVAL;

        let previous_progress = self.progress;
        self.progress = handlers.progress(self.kind, waker);
        let has_progressed = self.progress != previous_progress;

        if has_progressed {
            self.progressed_at = now;
        } else if now >= self.progressed_at + STUCK_THRESHOLD {
            handlers.warn_of_stuck(self.kind, waker);
        }
        has_progressed
    }
}

impl PausedKinds {
    /// Schedules a pause frame that asks the peer to stop sending `kind`. Called when the handler is full.
    pub(crate) fn add(&self, kind: HandlerName<'static>) {
        let mut pauses = self.pauses.borrow_mut();
        if pauses.iter().any(|pause| pause.kind == kind) {
            return;
        }

        let now = now();
        pauses.push(Pause {
            kind,
            is_sent: false,
            is_sent_over_bulk: false,
            progress: 0,
            next_check: now,
            progressed_at: now,
        });
        if let Some(waker) = &*self.connection_waker.borrow() {
            waker.wake_by_ref();
        }
    }

    /// Marks all pause frames as unsent, so that they are sent again. A pause applies only to the connection
    /// on which it was sent, so this is called whenever the link's main connection is re-established.
    pub(crate) fn mark_unsent(&self) {
        for pause in self.pauses.borrow_mut().iter_mut() {
            pause.is_sent = false;
        }
    }

    /// Returns the kinds for which the bulk connection must send a pause frame, because the main connection has not.
    /// Records those frames as sent over the bulk connection, so that a resume follows them.
    pub(crate) fn for_bulk_connection(&self) -> Vec<HandlerName<'static>> {
        let mut kinds = Vec::new();
        for pause in self.pauses.borrow_mut().iter_mut().filter(|pause| !pause.is_sent) {
            pause.is_sent_over_bulk = true;
            kinds.push(pause.kind);
        }
        kinds
    }

    /// Calls `send` for each pause or resume frame that the main connection must send. `waker` is woken when the
    /// handler of a paused message kind has capacity again. Returns the time at which the next check is due.
    pub(crate) fn send_changes(
        &self,
        handlers: &dyn PausedHandlers,
        waker: &Waker,
        mut send: impl FnMut(FlowControl<'_>),
    ) -> Option<Instant> {
        keep_waker(&mut self.connection_waker.borrow_mut(), waker);
        let mut pauses = self.pauses.borrow_mut();

        // A pause stays while its handler is full. Otherwise it ends, with a resume if the peer may know of it.
        pauses.retain_mut(|pause| {
            let kind = pause.kind;
            let was_sent = std::mem::replace(&mut pause.is_sent, true);

            let stays_paused = !handlers.poll_may_resume(kind, waker);
            if stays_paused {
                // Repeating the pause keeps the sender waiting, which is worthwhile only if the handler is not stuck.
                let has_progressed = pause.check_progress(handlers, waker);
                if has_progressed || !was_sent {
                    send_pause(kind, &mut send);
                }
            } else if was_sent || pause.is_sent_over_bulk {
                send_resume(kind, &mut send);
            }
            stays_paused
        });

        pauses.iter().map(|pause| pause.next_check).min()
    }
}

fn send_pause(kind: HandlerName<'_>, send: &mut impl FnMut(FlowControl<'_>)) {
    let mut name_buffer = [0; MAX_KIND];
    send(FlowControl::Pause(kind.write(&mut name_buffer)));
}

fn send_resume(kind: HandlerName<'_>, send: &mut impl FnMut(FlowControl<'_>)) {
    let mut name_buffer = [0; MAX_KIND];
    send(FlowControl::Resume(kind.write(&mut name_buffer)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messaging::handlers::HandlerTable;

    /// Pauses a kind whose handler has room again, and returns the number of resume frames.
    fn count_resumes(is_sent_over_bulk: bool) -> usize {
        let kinds = PausedKinds::default();
        kinds.add(HandlerName::of("blob/1"));
        if is_sent_over_bulk {
            assert_eq!(kinds.for_bulk_connection(), [HandlerName::of("blob/1")]);
        }
        // The pause may still be in flight when a new main connection begins.
        kinds.mark_unsent();

        let mut count = 0;
        let next_check = kinds.send_changes(&HandlerTable::default(), Waker::noop(), |frame| {
            assert_eq!(frame, FlowControl::Resume("blob/1"));
            count += 1;
        });
        assert_eq!(next_check, None);
        count
    }

    #[test]
    fn pause_that_the_main_connection_has_not_sent_is_resumed_only_if_the_bulk_connection_has_sent_it() {
        assert_eq!([true, false].map(count_resumes), [1, 0]);
    }
}
