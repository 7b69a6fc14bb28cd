//! Follows the actors that an application's startup supervises, until each of them has started without a panic.
//!
//! Later panics say nothing about a release, because a repeated bad request causes the same panics as a broken actor.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use memberlist_protocol::internal::lock;

tokio::task_local! {
    static CURRENT: FirstStarts;
}

/// Set once an instance of an actor has returned from `started`.
pub(super) type HasStarted = Arc<AtomicBool>;

/// The names of the actors that may not have started yet.
#[derive(Clone, Default)]
pub(crate) struct FirstStarts {
    actors: Arc<Mutex<Vec<(&'static str, HasStarted)>>>,
}

impl FirstStarts {
    /// Runs `startup`, and returns its result with the actors that it has supervised.
    pub(crate) async fn collect<T>(startup: impl Future<Output = T>) -> (T, Self) {
        let first_starts = Self::default();
        (CURRENT.scope(first_starts.clone(), startup).await, first_starts)
    }

    /// Adds an actor to the startup that is being polled. Returns `None` outside a startup.
    pub(super) fn add(name: &'static str) -> Option<HasStarted> {
        let first_starts = CURRENT.try_get().ok()?;
        let has_started = HasStarted::default();
        lock(&first_starts.actors).push((name, has_started.clone()));
        Some(has_started)
    }

    /// Returns the name of an actor that has not started.
    pub(crate) fn pending_actor(&self) -> Option<&'static str> {
        let actors = lock(&self.actors);
        actors.iter().find(|(_, has_started)| !has_started.load(Relaxed)).map(|(name, _)| *name)
    }
}
