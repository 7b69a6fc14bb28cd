//! Tracks which revision of a map has been saved to its files.

use std::cell::{Cell, RefCell};
use std::time::Instant;

use tokio::sync::Mutex;

use super::absences::Absences;
use crate::maps::job::Job;
use crate::runtime::now;
use crate::runtime::store::{Base, MapStore};

/// A journal is compacted when it is half as long as its base, but not below this length, in bytes.
const MIN_COMPACTED_LEN: usize = 64 << 10;

/// If compactions fail or cannot keep up, a journal that is this many times too long makes a save rewrite the base.
const MAX_JOURNAL_FACTOR: usize = 4;

/// The assumed length of a journal that exists when the map is opened. Any value above zero makes the first save
/// remove that journal.
const UNKNOWN_JOURNAL_LEN: usize = 1;

pub(super) struct FileState {
    pub(super) store: MapStore,
    /// A save or a compaction holds this lock while it changes the files.
    pub(super) files: Mutex<Files>,
    pub(super) save_job: RefCell<Job>,
    pub(super) compaction_job: RefCell<Job>,
    pub(super) is_compaction_due: Cell<bool>,
    pub(super) saved: Cell<SavedState>,
    pub(super) saved_at: Cell<Instant>,
    /// The last time at which the saved copy was known to be in sync with peers. Measured in microseconds
    /// since 1970.
    pub(super) last_sync: Cell<u64>,
    /// The peers whose absence keeps `last_sync` from advancing.
    pub(super) absences: RefCell<Absences>,
    /// The error of the last save, if that save failed.
    pub(super) last_error: RefCell<Option<String>>,
}

/// The state of a map's base and journal on the disk.
#[derive(Default)]
pub(super) struct Files {
    pub(super) base: Base,
    /// The length of the journal in bytes, or zero if there is no journal.
    pub(super) journal_len: usize,
    /// Whether the last change of the files has succeeded. Otherwise the next save rewrites the base.
    pub(super) is_intact: bool,
    /// The encoded records that were appended since the running compaction began, or `None` if none is running.
    pub(super) records_during_compaction: Option<Vec<u8>>,
}

impl Files {
    fn max_journal_len(&self) -> usize {
        (self.base.len / 2).max(MIN_COMPACTED_LEN)
    }

    pub(super) fn needs_compaction(&self) -> bool {
        let is_compacting = self.records_during_compaction.is_some();
        !is_compacting && self.journal_len > self.max_journal_len()
    }

    /// Records the start of a save. Returns whether it may append to the journal, instead of rewriting the base.
    pub(super) fn begin_save(&mut self) -> bool {
        // The flag stays off if this save fails or panics, so that nothing is appended to a torn record.
        let was_intact = std::mem::replace(&mut self.is_intact, false);
        was_intact && self.journal_len <= MAX_JOURNAL_FACTOR * self.max_journal_len()
    }
}

/// The state of a map at the time of a save. The file is saved again when this state changes.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SavedState {
    pub(super) revision: u64,
    pub(super) is_synced: bool,
    /// The time since which some peer has missed writes, from [`Absences::earliest`].
    pub(super) absent_since: Option<u64>,
}

impl SavedState {
    /// Returns the time until which all peers have this copy's writes. It advances only while the copy is synced, and
    /// no further than the start of a peer's absence.
    pub(super) fn last_sync(self, previous: u64, now: u64) -> u64 {
        if self.is_synced { self.absent_since.unwrap_or(now) } else { previous }
    }
}

impl FileState {
    /// Creates the state of files that have just been read. `has_later_writes` is true if they have writes from
    /// after `last_sync`.
    pub(super) fn new(store: MapStore, last_sync: u64, has_later_writes: bool, has_journal: bool) -> Self {
        let journal_len = if has_journal { UNKNOWN_JOURNAL_LEN } else { 0 };
        let absences = Absences::after_restart(last_sync, has_later_writes);

        Self {
            store,
            files: Mutex::new(Files { journal_len, ..Files::default() }),
            save_job: RefCell::default(),
            compaction_job: RefCell::default(),
            is_compaction_due: Cell::new(false),
            saved: Cell::default(),
            saved_at: Cell::new(now()),
            last_sync: Cell::new(last_sync),
            absences: RefCell::new(absences),
            last_error: RefCell::default(),
        }
    }

    pub(super) fn may_have_journal(&self) -> bool {
        match self.files.try_lock() {
            Ok(files) => files.journal_len > 0,
            // A save or a compaction is changing the files.
            Err(_) => true,
        }
    }

    /// Returns whether a flush can stop waiting for the file: either the given revision of the map has been saved, or
    /// the last save failed and no retry is running.
    pub(super) fn is_settled(&self, revision: u64) -> bool {
        if self.is_saved(revision) {
            return true;
        }
        self.last_error.borrow().is_some() && !self.save_job.borrow().is_running()
    }

    /// Returns an error message if the given revision of the map has not been saved to its file.
    pub(super) fn save_error(&self, revision: u64) -> Option<String> {
        if self.is_saved(revision) {
            return None;
        }
        let last_error = self.last_error.borrow();
        let cause = last_error.as_deref().unwrap_or("timed out");
        Some(format!("cannot save {}: {}", self.store.place(), cause))
    }

    fn is_saved(&self, revision: u64) -> bool {
        self.saved.get().revision >= revision
    }
}
