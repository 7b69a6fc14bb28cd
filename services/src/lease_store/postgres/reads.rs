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

use super::pool::{OnProgress, Progress};

pub(super) type Outcome = Result<(u64, Vec<u8>), String>;
type Read = BoxFuture<'static, Outcome>;

/// The newest read of each name.
#[derive(Default)]
pub(super) struct Reads(Mutex<HashMap<String, NewestRead>>);

struct NewestRead {
    read: Option<WeakShared<Read>>,
    is_joinable: Arc<AtomicBool>,
    /// Locked by the name's read that is in flight.
    turn: Weak<tokio::sync::Mutex<()>>,
}

impl Reads {
    /// Returns the unsent read of `name`. If there is none, returns a new read that calls `start` in its
    /// turn.
    pub(super) fn join_or_start(
        &self,
        name: &str,
        start: impl FnOnce(Box<OnProgress>) -> Read + Send + 'static,
    ) -> Shared<Read> {
        let mut names = lock(&self.0);
        names.retain(|_, newest| newest.turn.strong_count() > 0);
        let newest = names.get(name);
        let joinable = newest.filter(|newest| newest.is_joinable.load(SeqCst));
        if let Some(read) = joinable.and_then(|newest| newest.read.as_ref()?.upgrade()) {
            return read;
        }

        let turn = newest.and_then(|newest| newest.turn.upgrade()).unwrap_or_default();
        let is_joinable = Arc::new(AtomicBool::new(true));
        let mut newest =
            NewestRead { read: None, is_joinable: is_joinable.clone(), turn: Arc::downgrade(&turn) };
        let read = async move {
            let (mut turn, is_unsent) = (Some(turn.lock_owned().await), is_joinable.clone());
            let read = start(Box::new(move |progress| match progress {
                Progress::Sending => is_unsent.store(false, SeqCst),
                // The connection may be dead, so let the next read try another.
                Progress::Overdue => drop(turn.take()),
            }));
            // The password function and the TLS connector are application code. Their panic would otherwise
            // poison the read for all callers that join it later.
            let outcome = AssertUnwindSafe(read).catch_unwind().await;
            is_joinable.store(false, SeqCst);
            outcome.unwrap_or_else(|_| Err("the read panicked; see the process's standard error".into()))
        };
        let read = read.boxed().shared();
        newest.read = read.downgrade();
        names.insert(name.to_owned(), newest);
        read
    }
}
