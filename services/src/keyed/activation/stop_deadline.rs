//! The time by which a stopping actor must have finished.

use std::time::Instant;

use crossbeam_utils::atomic::AtomicCell;

/// A deadline that is cheap to read until it is set. Each request reads it several times.
#[derive(Default)]
pub(super) struct StopDeadline {
    is_set: AtomicCell<bool>,
    /// An `Instant` is too large for an atomic, so this cell uses a global lock.
    at: AtomicCell<Option<Instant>>,
}

impl StopDeadline {
    #[inline]
    pub(super) fn load(&self) -> Option<Instant> {
        if self.is_set.load() { self.at.load() } else { None }
    }

    /// Sets the deadline, unless it is already earlier.
    pub(super) fn limit_to(&self, limit: Instant) {
        let _ = self.at.fetch_update(|at| Some(Some(at.map_or(limit, |at| at.min(limit)))));
        self.is_set.store(true);
    }
}
