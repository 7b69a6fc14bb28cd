//! Tracks which revision of a map has been saved to its file.

use std::cell::{Cell, RefCell};
use std::time::Instant;

use super::job::Job;
use crate::runtime::store::RunningStore;

pub(super) struct FileState {
    pub(super) store: RunningStore,
    pub(super) job: RefCell<Job>,
    /// The revision of the map that was last saved to the file, and whether the map was synced at that time.
    pub(super) saved: Cell<(u64, bool)>,
    pub(super) saved_at: Cell<Instant>,
    /// The last time at which the saved copy was known to be in sync with peers. Measured in microseconds
    /// since 1970.
    pub(super) last_sync: Cell<u64>,
    pub(super) last_error: RefCell<Option<String>>,
}

impl FileState {
    /// Returns true if the given revision of the map has been saved to its file. Also returns true if the
    /// last save failed and no retry is running.
    pub(super) fn is_settled(&self, revision: u64) -> bool {
        self.saved.get().0 >= revision
            || self.last_error.borrow().is_some() && !self.job.borrow().is_running()
    }

    /// Returns an error message if the given revision of the map has not been saved to its file.
    pub(super) fn error(&self, revision: u64) -> Option<String> {
        (self.saved.get().0 < revision).then(|| {
            let error = self.last_error.borrow();
            format!("cannot save {}: {}", self.store.place(), error.as_deref().unwrap_or("timed out"))
        })
    }

    pub(super) fn reset_backoff(&self) {
        self.job.borrow_mut().reset_backoff();
    }
}
