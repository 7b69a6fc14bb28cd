//! Requests at a host: each has exactly one outcome, and counts against the host's limits until then.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::Semaphore;

use super::messages::{Outcome, Refusal};

/// How long before its deadline a request is given up, of `left` that it still has: so its asker
/// learns in time that it was never handled.
pub(super) fn margin(left: Duration) -> Duration {
    (left / 8).min(Duration::from_millis(100))
}

/// The most requests that a host has, and their bytes. Further ones wait at their askers.
const MAX_REQUESTS: usize = 65_536;
const MAX_BYTES: usize = 64 << 20;

/// The requests that a host has, and their bytes.
pub(super) struct Load {
    pub(super) requests: Cell<usize>,
    bytes: Cell<usize>,
    /// Those whose askers wait on the link for the outcome.
    pub(super) held: Cell<usize>,
    /// The bytes that are left for outcomes that wait for room in a link.
    pub(super) room_for_answers: Arc<Semaphore>,
}

impl Load {
    pub(super) fn new() -> Self {
        let room_for_answers = Arc::new(Semaphore::new(MAX_BYTES));
        Self { requests: Cell::new(0), bytes: Cell::new(0), held: Cell::new(0), room_for_answers }
    }

    /// Whether there is room for a request of that size. There is none while many outcomes cannot
    /// leave, so that the rest of their room is enough for the requests that are here.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        let answers_leave = self.room_for_answers.available_permits() > MAX_BYTES * 3 / 4;
        self.requests.get() < MAX_REQUESTS && self.bytes.get() + bytes <= MAX_BYTES && answers_leave
    }
}

/// A request that waits for an actor.
pub(super) struct Letter {
    /// The place of its type among those that the actor handles.
    pub(super) handler: usize,
    pub(super) body: Bytes,
    /// The time from which it is not begun any more.
    pub(super) expires: Instant,
    pub(super) asker: Asker,
}

/// The way back to the asker of a request. If it is dropped, the asker is told whether the request
/// had begun.
pub(super) struct Asker {
    tell: Option<Box<dyn FnOnce(Outcome)>>,
    pub(super) has_begun: bool,
    load: Rc<Load>,
    bytes: usize,
}

impl Asker {
    pub(super) fn new(load: &Rc<Load>, bytes: usize, tell: Box<dyn FnOnce(Outcome)>) -> Self {
        load.requests.update(|requests| requests + 1);
        load.bytes.update(|all| all + bytes);
        Self { tell: Some(tell), has_begun: false, load: load.clone(), bytes }
    }

    pub(super) fn tell(mut self, outcome: Outcome) {
        if let Some(tell) = self.tell.take() {
            tell(outcome);
        }
    }

    pub(super) fn refuse(self, why: Refusal) {
        self.tell(Outcome::Refused(why));
    }
}

impl Drop for Asker {
    fn drop(&mut self) {
        self.load.requests.update(|requests| requests - 1);
        self.load.bytes.update(|all| all - self.bytes);
        if let Some(tell) = self.tell.take() {
            tell(if self.has_begun {
                Outcome::Interrupted
            } else {
                Outcome::Refused(Refusal::Elsewhere(None))
            });
        }
    }
}
