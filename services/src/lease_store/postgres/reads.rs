//! Combines the concurrent reads of a name, so that a slow server does not accumulate a backlog of them.
//!
//! A caller may share a read only if that read has not been sent yet. A read that is already in flight could
//! miss a write that completed before the caller started. Each name therefore has one read in flight, and one
//! read that waits for its turn and serves all callers that have arrived in the meantime.
//!
//! Every caller drives the shared read, which is cancelled only when its last caller is. A slow reconnect
//! thus makes progress even if each single caller times out.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, Weak};

use actix_memberlist::internal::lock;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use tokio::sync::Mutex as AsyncMutex;

use super::pool::{OnProgress, Progress};

/// The version number and the value of a name, or an error message.
pub(super) type Outcome = Result<(u64, Vec<u8>), String>;
type Read = BoxFuture<'static, Outcome>;

#[derive(Default)]
pub(super) struct Reads {
    newest_by_name: Mutex<HashMap<String, NewestRead>>,
}

/// The latest read of a name. The references are weak, so that only its callers keep a read alive.
struct NewestRead {
    read: Option<WeakShared<Read>>,
    /// True until the read is sent, or has failed.
    is_joinable: Arc<AtomicBool>,
    /// Locked by the name's read that is in flight. It exists for as long as the name has a read.
    turn: Weak<AsyncMutex<()>>,
}

impl NewestRead {
    /// Returns the read, unless it has been sent or cancelled.
    fn join(&self) -> Option<Shared<Read>> {
        if !self.is_joinable.load(SeqCst) {
            return None;
        }
        self.read.as_ref()?.upgrade()
    }
}

impl Reads {
    /// Returns the unsent read of `name`. If there is none, returns a new read that calls `start` in its
    /// turn.
    pub(super) fn join_or_start(
        &self,
        name: &str,
        start: impl FnOnce(Box<OnProgress>) -> Read + Send + 'static,
    ) -> Shared<Read> {
        let mut newest_by_name = lock(&self.newest_by_name);
        // Forgets the names whose reads have all ended.
        newest_by_name.retain(|_, newest| newest.turn.strong_count() > 0);

        let previous = newest_by_name.get(name);
        if let Some(read) = previous.and_then(NewestRead::join) {
            return read;
        }

        // The new read queues behind the previous one by sharing its lock.
        let turn = previous.and_then(|previous| previous.turn.upgrade()).unwrap_or_default();
        let weak_turn = Arc::downgrade(&turn);
        let is_joinable = Arc::new(AtomicBool::new(true));
        let read = read_in_turn(turn, is_joinable.clone(), start).boxed().shared();

        let newest = NewestRead { read: read.downgrade(), is_joinable, turn: weak_turn };
        newest_by_name.insert(name.to_owned(), newest);
        read
    }
}

/// Waits until the previous read has finished or is overdue, and then runs the read that `start` returns.
async fn read_in_turn(
    turn: Arc<AsyncMutex<()>>,
    is_joinable: Arc<AtomicBool>,
    start: impl FnOnce(Box<OnProgress>) -> Read,
) -> Outcome {
    let mut turn_guard = Some(turn.lock_owned().await);

    // The callback owns the turn, which therefore ends with the read at the latest.
    let on_progress = {
        let is_joinable = is_joinable.clone();
        move |progress| match progress {
            Progress::Sending => is_joinable.store(false, SeqCst),
            // The connection may be dead, so release the turn and let the next read try another connection.
            Progress::Overdue => {
                turn_guard.take();
            }
        }
    };
    let read = start(Box::new(on_progress));

    // The password function and the TLS connector are application code. Their panic would otherwise poison the
    // read for all callers that join it later.
    let outcome = AssertUnwindSafe(read).catch_unwind().await;

    // The read may have failed before it was sent.
    is_joinable.store(false, SeqCst);
    outcome.unwrap_or_else(|_| Err("the read panicked; see the process's standard error".into()))
}
