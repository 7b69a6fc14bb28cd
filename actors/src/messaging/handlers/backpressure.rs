//! Per-kind flow control on the receiving side. If a peer sends messages faster than their handler can
//! process them, this node asks the peer to pause that kind of message. Other kinds are unaffected.
//!
//! A sender gives up a pause after `link_window`, so the pause is repeated while the handler makes progress. Versions up
//! to 0.1.5 ignore the repetition.
//!
//! The main connection carries every pause and every resume. The bulk connection also carries pauses, so that they
//! precede the acknowledgement that lets the peer send its next large message. A resume can overtake such a pause.
//! Versions up to 0.1.4 would then stay paused forever, so that resume is repeated.

use std::cell::RefCell;
use std::task::Waker;
use std::time::{Duration, Instant};

use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::FlowControl;
use memberlist_protocol::wire::message::MAX_KIND;

use crate::messaging::handlers::HandlerTable;
use crate::runtime::inbox::keep_waker;
use crate::runtime::now;

/// The interval at which a pause is repeated. It is half of the shortest `link_window`.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The delay before the first repetition of a resume. Each further delay is twice as long.
const FIRST_REPEAT_DELAY: Duration = Duration::from_millis(10);

/// The repetitions end at this delay, because a peer gives up a bulk connection that is silent for so long.
const MAX_REPEAT_DELAY: Duration = Duration::from_secs(60);

/// The message kinds that one peer must stop sending until the local handlers have caught up.
#[derive(Default)]
pub(crate) struct PausedKinds {
    paused: RefCell<Vec<Pause>>,
    repeats: RefCell<Vec<RepeatedResume>>,
    /// Wakes the task that serves the link's main connection. That task sends the pause and resume frames.
    task: RefCell<Option<Waker>>,
}

struct Pause {
    kind: HandlerName<'static>,
    /// Whether the pause frame has been sent over the current main connection.
    is_sent: bool,
    /// Whether a pause frame for this kind may be in flight on the bulk connection.
    is_sent_over_bulk: bool,
    /// The handler's progress at the last check, and the time of the next check.
    progress: u64,
    check_due: Instant,
}

impl Pause {
    /// Returns whether a check was due, and the handler has made progress since the previous check.
    fn has_progressed(&mut self, handlers: &HandlerTable, waker: &Waker) -> bool {
        let now = now();
        if now < self.check_due {
            return false;
        }

        self.check_due = now + PROGRESS_INTERVAL;
        let progress = handlers.progress(self.kind, waker);
        std::mem::replace(&mut self.progress, progress) != progress
    }
}

struct RepeatedResume {
    kind: HandlerName<'static>,
    due: Instant,
    /// The time between the repetition that is due and the following repetition.
    delay: Duration,
}

impl PausedKinds {
    /// Schedules a pause frame that asks the peer to stop sending `kind`. Called when the handler's queue is
    /// full.
    pub(crate) fn add(&self, kind: HandlerName<'static>) {
        let mut paused = self.paused.borrow_mut();
        if paused.iter().any(|pause| pause.kind == kind) {
            return;
        }

        let mut repeats = self.repeats.borrow_mut();
        let is_sent_over_bulk = repeats.iter().any(|repeat| repeat.kind == kind);
        repeats.retain(|repeat| repeat.kind != kind);

        paused.push(Pause { kind, is_sent: false, is_sent_over_bulk, progress: 0, check_due: now() });
        self.task.borrow().iter().for_each(Waker::wake_by_ref);
    }

    /// Marks all pause frames as unsent, so that they are sent again. A pause applies only to the connection
    /// on which it was sent, so this is called whenever the link's main connection is re-established.
    pub(crate) fn begin(&self) {
        self.paused.borrow_mut().iter_mut().for_each(|pause| pause.is_sent = false);
    }

    /// Returns the kinds for which the bulk connection must send a pause frame, because the main connection has not.
    pub(crate) fn for_bulk_connection(&self) -> Vec<HandlerName<'static>> {
        let mut kinds = Vec::new();
        for pause in self.paused.borrow_mut().iter_mut().filter(|pause| !pause.is_sent) {
            pause.is_sent_over_bulk = true;
            kinds.push(pause.kind);
        }
        kinds
    }

    /// Calls `send` for each pause or resume frame that the main connection must send. `waker` is woken when the
    /// handler of a paused message kind has capacity again. Returns the time at which the next frame is due.
    pub(crate) fn send_changes(
        &self,
        handlers: &HandlerTable,
        waker: &Waker,
        mut send: impl FnMut(FlowControl<'_>),
    ) -> Option<Instant> {
        keep_waker(&mut self.task.borrow_mut(), waker);
        let mut repeats = self.repeats.borrow_mut();

        let mut paused = self.paused.borrow_mut();
        paused.retain_mut(|pause| {
            let kind = pause.kind;
            let was_sent = std::mem::replace(&mut pause.is_sent, true);
            if !handlers.is_half_free(kind, waker) {
                if pause.has_progressed(handlers, waker) || !was_sent {
                    send(FlowControl::Pause(kind.write(&mut [0; MAX_KIND])));
                }
                return true;
            }

            if pause.is_sent_over_bulk {
                repeats.push(RepeatedResume { kind, due: now(), delay: FIRST_REPEAT_DELAY });
            } else if was_sent {
                send(FlowControl::Resume(kind.write(&mut [0; MAX_KIND])));
            }
            false
        });

        for repeat in repeats.iter_mut().filter(|repeat| repeat.due <= now()) {
            send(FlowControl::Resume(repeat.kind.write(&mut [0; MAX_KIND])));
            repeat.due = now() + repeat.delay;
            repeat.delay *= 2;
        }
        repeats.retain(|repeat| repeat.delay <= 2 * MAX_REPEAT_DELAY);
        repeats.iter().map(|repeat| repeat.due).chain(paused.iter().map(|pause| pause.check_due)).min()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep_until;

    use super::*;

    /// Pauses a kind whose handler has room again, and returns the times of the resume frames, in milliseconds.
    async fn resumes(is_sent_over_bulk: bool) -> Vec<u128> {
        let kinds = PausedKinds::default();
        kinds.add(HandlerName::of("blob/1"));
        if is_sent_over_bulk {
            assert_eq!(kinds.for_bulk_connection(), [HandlerName::of("blob/1")]);
        }
        // The pause may still be in flight when a new main connection begins.
        kinds.begin();

        let start = now();
        let mut times = Vec::new();
        let mut record = |frame: FlowControl<'_>| {
            assert_eq!(frame, FlowControl::Resume("blob/1"));
            times.push((now() - start).as_millis());
        };
        while let Some(due) = kinds.send_changes(&HandlerTable::default(), Waker::noop(), &mut record) {
            sleep_until(due.into()).await;
        }
        times
    }

    #[tokio::test(start_paused = true)]
    async fn resume_is_repeated_for_over_a_minute_only_after_a_pause_on_the_bulk_connection() {
        let times = resumes(true).await;
        assert_eq!(times[..4], [0, 10, 30, 70]);
        assert_eq!(times.last(), Some(&81_910));
        assert!(resumes(false).await.is_empty());
    }
}
