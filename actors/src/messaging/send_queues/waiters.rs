//! Lets the senders that wait for capacity in a link's queue take turns.
//!
//! Each handler has its own line of senders, so that a slow handler delays no other handler. Only the first sender of
//! a line tries to queue its message.

use std::pin::pin;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::wire::handler_name::HandlerName;
use tokio::task::unconstrained;

use crate::runtime::{Core, after};

/// The time after which the first sender tries again without a notification. A request that times out frees capacity
/// without notifying the link.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// If the first sender makes no attempt for this long, its future is not being polled. The other senders then form a
/// new line, because they could otherwise wait forever.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval at which the other senders check that the first sender makes attempts.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The senders that wait for capacity in one link's queue.
#[derive(Default)]
pub(crate) struct Waiters {
    /// A line exists for as long as any sender is in it.
    lines: Mutex<SortedMap<HandlerName<'static>, Weak<Line>>>,
}

/// The senders that wait for one handler.
#[derive(Default)]
struct Line {
    /// The first sender holds this lock. tokio grants the lock in the order of the requests.
    first_place: Arc<tokio::sync::Mutex<()>>,
    /// Increases whenever a sender gets its turn or finds the queue full, which shows that the line is alive.
    attempts: AtomicUsize,
    /// The number of turns since the queue was last full.
    turns_since_full: AtomicUsize,
}

/// The first place in a line. Dropping it gives the next sender its turn.
pub(crate) struct FirstInLine {
    line: Arc<Line>,
    _guard: tokio::sync::OwnedMutexGuard<()>,
}

impl FirstInLine {
    /// Records a failed attempt to queue the message.
    pub(crate) fn found_queue_full(&self) {
        self.line.attempts.fetch_add(1, Relaxed);
        self.line.turns_since_full.store(0, Relaxed);
    }
}

impl Waiters {
    /// Returns whether a new sender must wait for its turn.
    ///
    /// Busy senders would keep a line alive after the backpressure has ended, at the cost of a task switch for each
    /// message. So a line does not count once it has passed a whole queue of messages without a wait.
    pub(crate) fn has_line(&self, core: &Core, handler: HandlerName<'static>) -> bool {
        let line = lock(&self.lines).get(&handler).and_then(Weak::upgrade);
        line.is_some_and(|line| line.turns_since_full.load(Relaxed) <= core.config.peer_queue_depth)
    }

    /// Waits until the earlier senders for `handler` have queued their messages or given up.
    pub(crate) async fn wait_for_turn(&self, core: &Core, handler: HandlerName<'static>) -> FirstInLine {
        let mut line = self.find_or_open_line(handler, None);
        loop {
            match line.clone().wait_for_turn(core).await {
                Some(turn) => return turn,
                None => line = self.find_or_open_line(handler, Some(&line)),
            }
        }
    }

    /// Returns the line for `handler`. Opens a new line if there is none, or only the `abandoned` line.
    fn find_or_open_line(&self, handler: HandlerName<'static>, abandoned: Option<&Arc<Line>>) -> Arc<Line> {
        let mut lines = lock(&self.lines);
        if let Some(line) = lines.get(&handler).and_then(Weak::upgrade) {
            let is_abandoned = abandoned.is_some_and(|abandoned| Arc::ptr_eq(abandoned, &line));
            if !is_abandoned {
                return line;
            }
        }

        // Removing the unused lines only at these sizes keeps the average cost low.
        if lines.len().is_power_of_two() {
            lines.retain(|_, line| line.strong_count() > 0);
        }

        let line = Arc::default();
        lines.insert(handler, Arc::downgrade(&line));
        line
    }
}

impl Line {
    /// Waits for the first place. Returns `None` if the first sender has abandoned the line.
    async fn wait_for_turn(self: Arc<Self>, core: &Core) -> Option<FirstInLine> {
        // An exhausted cooperative budget would delay the request for the lock, and so change the order.
        let mut locking = pin!(unconstrained(self.first_place.clone().lock_owned()));

        // The timeout is counted in intervals, so that a pause of the whole process does not reorder the line.
        let mut idle_time = Duration::ZERO;
        while idle_time < ABANDON_TIMEOUT {
            let attempts_before = self.attempts.load(Relaxed);
            let next_check = after(CHECK_INTERVAL).into();
            if let Ok(guard) = core.timers.timeout_at(next_check, &mut locking).await {
                self.attempts.fetch_add(1, Relaxed);
                self.turns_since_full.fetch_add(1, Relaxed);
                return Some(FirstInLine { line: self, _guard: guard });
            }

            if self.attempts.load(Relaxed) == attempts_before {
                idle_time += CHECK_INTERVAL;
            } else {
                idle_time = Duration::ZERO;
            }
        }
        None
    }
}
