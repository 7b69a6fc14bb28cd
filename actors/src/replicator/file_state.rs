//! Tracks which revision of a map has been saved to its file.

use std::cell::{Cell, RefCell};
use std::time::Instant;

use super::absences::Absences;
use super::job::Job;
use crate::runtime::store::RunningStore;

pub(super) struct FileState {
    pub(super) store: RunningStore,
    pub(super) job: RefCell<Job>,
    pub(super) saved: Cell<SavedState>,
    pub(super) saved_at: Cell<Instant>,
    /// The last time at which the saved copy was known to be in sync with peers. Measured in microseconds
    /// since 1970.
    pub(super) last_sync: Cell<u64>,
    pub(super) absences: RefCell<Absences>,
    pub(super) last_error: RefCell<Option<String>>,
}

/// The state of a map at the time of a save. The file is saved again when this state changes.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SavedState {
    pub(super) revision: u64,
    pub(super) is_synced: bool,
    /// The result of [`Absences::earliest`].
    pub(super) absent_since: Option<u64>,
}

impl FileState {
    /// Returns true if the given revision of the map has been saved to its file. Also returns true if the
    /// last save failed and no retry is running.
    pub(super) fn is_settled(&self, revision: u64) -> bool {
        self.saved.get().revision >= revision
            || self.last_error.borrow().is_some() && !self.job.borrow().is_running()
    }

    /// Returns an error message if the given revision of the map has not been saved to its file.
    pub(super) fn error(&self, revision: u64) -> Option<String> {
        (self.saved.get().revision < revision).then(|| {
            let error = self.last_error.borrow();
            format!("cannot save {}: {}", self.store.place(), error.as_deref().unwrap_or("timed out"))
        })
    }

    pub(super) fn reset_backoff(&self) {
        self.job.borrow_mut().reset_backoff();
    }
}
