//! The time by which a stopping actor must have finished.

use std::time::Instant;

use crossbeam_utils::atomic::AtomicCell;

/// A deadline that is cheap to read until it is set. Each request reads it several times.
#[derive(Default)]
pub(super) struct StopDeadline {
    is_set: AtomicCell<bool>,
    /// An `Instant` is too large for an atomic, so this cell uses a global lock.
    deadline: AtomicCell<Option<Instant>>,
}

impl StopDeadline {
    #[inline]
    pub(super) fn load(&self) -> Option<Instant> {
        if self.is_set.load() { self.deadline.load() } else { None }
    }

    /// Sets the deadline, unless it is already earlier.
    pub(super) fn limit_to(&self, limit: Instant) {
        // The update cannot fail, because the closure always returns a new value.
        let _ = self.deadline.fetch_update(|current| {
            let earliest = current.map_or(limit, |current| current.min(limit));
            Some(Some(earliest))
        });
        self.is_set.store(true);
    }
}
