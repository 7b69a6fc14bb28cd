//! How far a map's file is up to date.

use std::cell::{Cell, RefCell};
use std::time::Instant;

use super::job::Job;
use crate::runtime::store::RunningStore;

pub(super) struct FileState {
    pub(super) store: RunningStore,
    pub(super) job: RefCell<Job>,
    /// The revision of the contents that the file has, and whether the copy was synced then.
    pub(super) saved: Cell<(u64, bool)>,
    pub(super) saved_at: Cell<Instant>,
    /// In microseconds since 1970.
    pub(super) last_sync: Cell<u64>,
    pub(super) last_error: RefCell<Option<String>>,
}

impl FileState {
    /// Returns whether the file has that revision, or saving has failed.
    pub(super) fn is_settled(&self, revision: u64) -> bool {
        self.saved.get().0 >= revision
            || self.last_error.borrow().is_some() && !self.job.borrow().is_running()
    }

    /// Returns why the file does not have that revision.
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
