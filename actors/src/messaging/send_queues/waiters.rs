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

use crate::runtime::{Core, after};

/// The time after which the first sender tries again without a notification. A request that times out frees capacity
/// without notifying the link.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// If the first sender makes no attempt for this long, its future is not being polled. The other senders then form a
/// new line, because they could otherwise wait forever.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval at which the other senders check that the first sender makes attempts.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Waiters(Mutex<SortedMap<HandlerName<'static>, Weak<Line>>>);

#[derive(Default)]
struct Line {
    /// tokio grants this lock in the order of the requests.
    first: Arc<tokio::sync::Mutex<()>>,
    attempts: AtomicUsize,
    /// The number of turns since the queue was last full.
    turns_with_room: AtomicUsize,
}

/// The first place in a line. Dropping it gives the next sender its turn.
pub(crate) struct FirstInLine {
    line: Arc<Line>,
    _first: tokio::sync::OwnedMutexGuard<()>,
}

impl FirstInLine {
    pub(crate) fn found_queue_full(&self) {
        self.line.attempts.fetch_add(1, Relaxed);
        self.line.turns_with_room.store(0, Relaxed);
    }
}

impl Waiters {
    /// Returns whether a new sender must wait for its turn.
    ///
    /// Busy senders would keep a line alive after the backpressure has ended, at the cost of a task switch for each
    /// message. So a line does not count once it has passed a whole queue of messages without a wait.
    pub(crate) fn has_line(&self, core: &Core, handler: HandlerName<'static>) -> bool {
        let line = lock(&self.0).get(&handler).and_then(Weak::upgrade);
        line.is_some_and(|line| line.turns_with_room.load(Relaxed) <= core.config.peer_queue_depth)
    }

    /// Waits until the earlier senders for `handler` have queued their messages or given up.
    pub(crate) async fn turn(&self, core: &Core, handler: HandlerName<'static>) -> FirstInLine {
        let mut line = self.line(handler, None);
        loop {
            if let Some(turn) = line.clone().turn(core).await {
                return turn;
            }
            line = self.line(handler, Some(&line));
        }
    }

    /// Returns the line for `handler`. Opens a new line if there is none, or only the `abandoned` line.
    fn line(&self, handler: HandlerName<'static>, abandoned: Option<&Arc<Line>>) -> Arc<Line> {
        let mut lines = lock(&self.0);
        if let Some(line) = lines.get(&handler).and_then(Weak::upgrade)
            && abandoned.is_none_or(|abandoned| !Arc::ptr_eq(abandoned, &line))
        {
            return line;
        }

        let line = Arc::default();
        // Removing the unused lines only at these sizes keeps the average cost low.
        if lines.len().is_power_of_two() {
            lines.retain(|_, line| line.strong_count() > 0);
        }
        lines.insert(handler, Arc::downgrade(&line));
        line
    }
}

impl Line {
    /// Returns `None` if the first sender has abandoned the line.
    async fn turn(self: Arc<Self>, core: &Core) -> Option<FirstInLine> {
        // An exhausted cooperative budget would delay the request for the lock, and so change the order.
        let mut first = pin!(tokio::task::unconstrained(self.first.clone().lock_owned()));
        // The timeout has several parts, so that a pause of the whole process does not reorder the line.
        let mut idle = Duration::ZERO;
        while idle < ABANDON_TIMEOUT {
            let attempts = self.attempts.load(Relaxed);
            if let Ok(first) = core.timers.timeout_at(after(CHECK_INTERVAL).into(), &mut first).await {
                self.attempts.fetch_add(1, Relaxed);
                self.turns_with_room.fetch_add(1, Relaxed);
                return Some(FirstInLine { line: self, _first: first });
            }
            idle =
                if self.attempts.load(Relaxed) == attempts { idle + CHECK_INTERVAL } else { Duration::ZERO };
        }
        None
    }
}
