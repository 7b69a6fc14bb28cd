//! Prints the events of a replayed seed and the library's log, with their virtual times.

use std::cell::Cell;

use tokio::time::Instant;
use tracing::subscriber::DefaultGuard;

use crate::log::{self, Log};

thread_local! {
    static IS_PRINTING: Cell<bool> = const { Cell::new(false) };

    /// The time of the first event. The virtual clock does not exist yet when a story begins.
    static START: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Prints an event if this thread is replaying a seed.
pub fn narrate(event: impl FnOnce() -> String) {
    if !IS_PRINTING.get() {
        return;
    }

    let start = START.get().unwrap_or_else(Instant::now);
    START.set(Some(start));
    println!("{:>9.3} {}", start.elapsed().as_secs_f64(), event());
}

/// Enables the printing on this thread, until it is dropped.
pub(super) struct Story {
    _subscriber: DefaultGuard,
}

impl Story {
    pub(super) fn begin() -> Self {
        IS_PRINTING.set(true);
        START.set(None);

        log::ready();
        Self { _subscriber: tracing::subscriber::set_default(Log::default()) }
    }
}

impl Drop for Story {
    fn drop(&mut self) {
        IS_PRINTING.set(false);
    }
}
