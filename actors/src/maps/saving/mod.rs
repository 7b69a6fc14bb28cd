//! Keeps a map's files up to date.
//!
//! A small map rewrites its base file for each change. A large map appends its changes to a [journal] instead, which a
//! *compaction* later merges into the base.

use std::cell::OnceCell;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::lock;
use memberlist_protocol::sync::lww_map::{Digest, Key, Write};
use memberlist_protocol::sync::map_file::MapFile;
use memberlist_protocol::sync::map_file::journal::changes_record;
use tokio::task::yield_now;
use tokio::time::timeout;

use self::file_state::{FileState, Files, SavedState};
use self::journal::append;
use super::job::Turn;
use super::local_map::options::DEFAULT_JOURNAL_FROM;
use super::map_core::MapCore;
use crate::runtime::slices::drop_in_background;
use crate::runtime::store::FileChange;
use crate::runtime::{LogLine, ThreadError, log, now};

mod absences;
mod file_state;
mod journal;
mod loading;
#[cfg(test)]
mod tests;

/// The minimum time between two saves of a map to its file. The minimum does not apply while a flush is
/// waiting for the save.
const SAVE_INTERVAL: Duration = Duration::from_millis(100);

/// A save that has run for this long is reported as failing.
const SLOW_SAVE: Duration = Duration::from_secs(10);

const MAX_SAVE_BACKOFF: Duration = Duration::from_secs(2);
const MAX_COMPACTION_BACKOFF: Duration = Duration::from_secs(60);

/// The minimum interval between periodic saves of an unchanged map. These saves update the time of the last
/// sync, which is stored in the file. The actual interval is one eighth of the tombstone retention period,
/// clamped between this value and `MAX_REFRESH_INTERVAL`.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(3600);

/// Loads and saves one map. Does nothing if the map has no file.
pub(super) struct Saver {
    map: Rc<MapCore>,
    /// Set once the file has been read.
    file: OnceCell<FileState>,
}

impl Saver {
    pub(super) fn new(map: Rc<MapCore>) -> Self {
        Self { map, file: OnceCell::new() }
    }

    /// Returns true if the map has no file, or if its file has been read. A map is not replicated until then.
    pub(super) fn is_loaded(&self) -> bool {
        self.map.local.options.file.is_none() || self.has_file()
    }

    pub(super) fn has_file(&self) -> bool {
        self.file.get().is_some()
    }

    /// Returns whether a flush can stop waiting for the save of `revision`.
    pub(super) fn is_settled(&self, revision: u64) -> bool {
        self.file.get().is_none_or(|file| file.is_settled(revision))
    }

    /// Returns an error message if the map has a file, and `revision` has not been saved to it.
    pub(super) fn save_error(&self, revision: u64) -> Option<String> {
        self.file.get()?.save_error(revision)
    }

    pub(super) fn reset_backoff(&self) {
        if let Some(file) = self.file.get() {
            file.save_job.borrow_mut().reset_backoff();
        }
    }

    /// Starts the save and the compaction that are due.
    pub(super) fn plan(self: &Rc<Self>, turn: &mut Turn) {
        let Some(file) = self.file.get() else { return };
        let contents = self.map.local.contents();
        let revision = contents.revision;
        let log_end = contents.log.end();
        drop(contents);
        self.update_absences(file, log_end);

        let next_save = file.saved_at.get() + self.save_interval(file, revision);
        if turn.is_due_or_wake_at(next_save)
            && let Some(attempt) = file.save_job.borrow_mut().try_start(turn, MAX_SAVE_BACKOFF)
        {
            self.map.spawn(self, attempt, Self::save_and_report);
        }

        if file.is_compaction_due.get()
            && let Some(attempt) = file.compaction_job.borrow_mut().try_start(turn, MAX_COMPACTION_BACKOFF)
        {
            file.is_compaction_due.set(false);
            self.map.spawn(self, attempt, Self::compact_and_report);
        }
    }

    /// Records which peers are in sync, because the file stores when all of them last were.
    fn update_absences(&self, file: &FileState, log_end: u64) {
        let view = self.map.node.core.view();
        let now = self.map.local.now();
        let holders = self.map.holders.borrow();
        file.absences.borrow_mut().update(&holders, &view, log_end, now, self.map.local.retention());
    }

    /// Returns the time between the last save and the next save.
    fn save_interval(&self, file: &FileState, revision: u64) -> Duration {
        let is_unchanged = file.saved.get() == self.state_to_save(file, revision);
        if is_unchanged {
            (self.map.node.core.config.dead_retention / 8).clamp(MIN_REFRESH_INTERVAL, MAX_REFRESH_INTERVAL)
        } else if self.map.is_flushing() {
            Duration::ZERO
        } else {
            SAVE_INTERVAL
        }
    }

    /// Waits until the map's current contents are saved. Returns the error if they are not saved by `deadline`.
    pub(super) async fn wait_until_saved(&self, deadline: Instant) -> Option<String> {
        let file = self.file.get()?;
        let _flushing = self.map.flushes.clone();
        let revision = self.map.local.contents().revision;
        self.map.local.schedule();

        self.map.wait_while(deadline, || !file.is_settled(revision)).await;
        file.save_error(revision)
    }

    fn state_to_save(&self, file: &FileState, revision: u64) -> SavedState {
        let is_synced = self.map.local.sync_state().is_synced();
        SavedState { revision, is_synced, absent_since: file.absences.borrow().earliest() }
    }

    async fn save_and_report(&self) {
        let Some(file) = self.file.get() else { return };
        let mut save = pin!(self.save(file));

        // A slow save continues, because a write cannot be cancelled, and a second one could overtake it.
        let result = if let Ok(result) = timeout(SLOW_SAVE, &mut save).await {
            result
        } else {
            self.report_save(file, Some(format!("a write has not ended within {SLOW_SAVE:?}")));
            save.await
        };
        self.report_save(file, result.err().map(|error| error.to_string()));
    }

    /// Records the result of a save for the metrics and for flushes. `error` is `None` if the save has succeeded.
    fn report_save(&self, file: &FileState, error: Option<String>) {
        let mut health = lock(&self.map.local.health);
        health.is_save_failing = error.is_some();
        health.save_error = error.as_ref().map(|error| format!("{}: {error}", file.store.place()));
        drop(health);

        file.last_error.replace(error.clone());
        match error {
            None => file.save_job.borrow_mut().reset_backoff(),
            Some(error) => self.report_save_failure(file, &error),
        }
    }

    fn report_save_failure(&self, file: &FileState, error: &str) {
        lock(&self.map.local.health).save_failures += 1;

        let name = &*self.map.local.name;
        let path = file.store.place();
        let line = LogLine::MapNotSaved.of(self.map.subject());
        log!(
            self.map.node.core,
            line,
            warn[SharedMap],
            name,
            path,
            error,
            "cannot save a shared value; retrying"
        );
    }

    /// Saves the map. Appends to the journal if the changed keys are known and the journal is usable, and otherwise
    /// rewrites the base.
    async fn save(&self, file: &FileState) -> Result<(), ThreadError> {
        let files = &mut *file.files.lock().await;
        let may_append = files.begin_save();

        let (state, header) = self.describe(file);
        let old_last_sync = file.last_sync.replace(header.last_sync);
        let journal_from = self.map.local.options.journal_from;
        let unsaved_keys = self.map.local.update(|contents, _| contents.take_unsaved(journal_from));

        match unsaved_keys {
            Some(keys) if may_append => self.append_changes(file, files, keys, header, old_last_sync).await?,
            unneeded_keys => {
                let len = unneeded_keys.as_ref().map_or(0, Vec::len);
                drop_in_background(unneeded_keys, len);
                self.rewrite_base(file, files, header).await?;
            }
        }

        files.is_intact = true;
        file.saved.set(state);
        file.saved_at.set(now());
        Ok(())
    }

    /// Appends the latest writes to `keys` to the journal, in one or more records.
    async fn append_changes(
        &self,
        file: &FileState,
        files: &mut Files,
        mut keys: Vec<Key>,
        header: MapFile,
        old_last_sync: u64,
    ) -> Result<(), ThreadError> {
        let mut writes = self.take_record(&mut keys);
        while !keys.is_empty() {
            // The file must not claim to be in sync until it has all changes.
            let changes = MapFile { writes, last_sync: old_last_sync, ..header.clone() };
            append(file, files, changes_record(&changes)).await?;
            writes = self.take_record(&mut keys);
        }
        let last_changes = MapFile { writes, ..header };
        append(file, files, changes_record(&last_changes)).await?;

        if files.needs_compaction() {
            file.is_compaction_due.set(true);
        }
        Ok(())
    }

    /// Writes all entries to a new base, and removes the journal.
    async fn rewrite_base(
        &self,
        file: &FileState,
        files: &mut Files,
        header: MapFile,
    ) -> Result<(), ThreadError> {
        // This makes a running compaction give up.
        files.records_during_compaction = None;

        let writes = self.all_writes().await;
        files.base = file.store.replace_base(MapFile { writes, ..header }).await?;
        if files.journal_len > 0 {
            file.store.change(FileChange::RemoveJournal).await?;
            files.journal_len = 0;
        }
        Ok(())
    }

    /// Returns the map's current state, and the header for its file: a `MapFile` with everything except the entries.
    fn describe(&self, file: &FileState) -> (SavedState, MapFile) {
        let local_map = &self.map.local;
        let label = self.map.node.shared.credentials.read().labels.own;
        let types = local_map.encoded_types.clone();

        local_map.update(|contents, now| {
            let state = self.state_to_save(file, contents.revision);
            let header = MapFile {
                name: self.map.name(),
                label,
                types,
                ttl: local_map.ttl(),
                expired_before: contents.map.expired_before(),
                last_sync: state.last_sync(file.last_sync.get(), now),
                origin: contents.history.origin,
                gap: contents.history.gap.map(|gap| (gap.last_sync, gap.provisional_before)),
                writes: Vec::new(),
            };
            (state, header)
        })
    }

    /// Collects the entries page by page, so that the node's thread stays responsive. The next save covers the
    /// changes in the meantime. A map without a journal fits into one page.
    async fn all_writes(&self) -> Vec<Write> {
        let page_size = DEFAULT_JOURNAL_FROM;
        let mut writes = Vec::new();
        let mut cursor = None;

        loop {
            let mut page =
                self.map.local.peek(|map| map.page(&Digest::default(), cursor.as_deref(), page_size));
            writes.append(&mut page.writes);
            cursor = page.next;
            if cursor.is_none() {
                return writes;
            }
            yield_now().await;
        }
    }
}
