//! Tracks which revision of a map has been saved to its file.

use std::cell::{Cell, RefCell};
use std::time::Instant;

use tokio::sync::Mutex;

use super::absences::Absences;
use super::job::Job;
use crate::runtime::now;
use crate::runtime::store::{Base, MapStore};

/// A journal is compacted when it is half as long as its base, but not below this length, in bytes.
const MIN_COMPACTED_LEN: usize = 64 << 10;

/// If compactions fail or cannot keep up, a journal that is this many times too long makes a save rewrite the base.
const MAX_JOURNAL_FACTOR: usize = 4;

pub(super) struct FileState {
    pub(super) store: MapStore,
    /// A save or a compaction holds this lock while it changes the files.
    pub(super) files: Mutex<Files>,
    pub(super) job: RefCell<Job>,
    pub(super) compaction: RefCell<Job>,
    pub(super) is_compaction_due: Cell<bool>,
    pub(super) saved: Cell<SavedState>,
    pub(super) saved_at: Cell<Instant>,
    /// The last time at which the saved copy was known to be in sync with peers. Measured in microseconds
    /// since 1970.
    pub(super) last_sync: Cell<u64>,
    pub(super) absences: RefCell<Absences>,
    pub(super) last_error: RefCell<Option<String>>,
}

/// The state of a map's base and journal on the disk.
#[derive(Default)]
pub(super) struct Files {
    pub(super) base: Base,
    /// The length of the journal in bytes, or zero if there is no journal.
    pub(super) journal_len: usize,
    /// Whether the last change has succeeded. Otherwise the next save rewrites the base.
    pub(super) is_intact: bool,
    /// During a compaction, the records that were appended since it began.
    pub(super) tail: Option<Vec<u8>>,
}

impl Files {
    fn max_journal_len(&self) -> usize {
        (self.base.len / 2).max(MIN_COMPACTED_LEN)
    }

    pub(super) fn needs_compaction(&self) -> bool {
        self.tail.is_none() && self.journal_len > self.max_journal_len()
    }

    pub(super) fn is_journal_overlong(&self) -> bool {
        self.journal_len > MAX_JOURNAL_FACTOR * self.max_journal_len()
    }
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
    /// Creates the state of files that have just been read. `has_later_writes` refers to `last_sync`.
    pub(super) fn new(store: MapStore, last_sync: u64, has_later_writes: bool, has_journal: bool) -> Self {
        Self {
            store,
            files: Mutex::new(Files { journal_len: has_journal.into(), ..Files::default() }),
            job: RefCell::default(),
            compaction: RefCell::default(),
            is_compaction_due: Cell::new(false),
            saved: Cell::default(),
            saved_at: Cell::new(now()),
            last_sync: Cell::new(last_sync),
            absences: RefCell::new(Absences::after_restart(has_later_writes.then_some(last_sync))),
            last_error: RefCell::default(),
        }
    }

    pub(super) fn may_have_journal(&self) -> bool {
        !self.files.try_lock().is_ok_and(|files| files.journal_len == 0)
    }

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
