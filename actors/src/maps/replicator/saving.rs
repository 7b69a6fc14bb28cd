//! Keeps a map's files up to date.
//!
//! A small map rewrites its file for each change. A large map appends its changes to a [journal](super::journal).

use std::rc::Rc;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::lock;
use memberlist_protocol::sync::lww_map::{Digest, Write};
use memberlist_protocol::sync::map_file::{MapFile, journal};
use tokio::task::yield_now;
use tokio::time::timeout_at;

use super::file_state::{FileState, SavedState};
use super::job::Turn;
use super::journal::append;
use super::options::DEFAULT_JOURNAL_FROM;
use super::replication::Replication;
use crate::runtime::slices::drop_in_background;
use crate::runtime::store::FileChange;
use crate::runtime::{LogLine, ThreadError, log, now};

/// The minimum time between two saves of a map to its file. The minimum does not apply while a flush is
/// waiting for the save.
const SAVE_INTERVAL: Duration = Duration::from_millis(100);

const MAX_SAVE_BACKOFF: Duration = Duration::from_secs(2);
const MAX_COMPACTION_BACKOFF: Duration = Duration::from_secs(60);

/// The minimum interval between periodic saves of an unchanged map. These saves update the time of the last
/// sync, which is stored in the file. The actual interval is one eighth of the tombstone retention period,
/// clamped between this value and `MAX_REFRESH_INTERVAL`.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(3600);

impl Replication {
    pub(super) fn plan_save(self: &Rc<Self>, turn: &mut Turn) {
        let Some(file) = self.file.get() else { return };
        let (revision, log_end) = {
            let contents = self.replica.contents();
            (contents.revision, contents.log.end())
        };
        let (view, time, retention) = (self.node.core.view(), self.replica.now(), self.replica.retention());
        file.absences.borrow_mut().update(&self.holders.borrow(), &view, log_end, time, retention);
        let is_changed = file.saved.get() != self.state_to_save(file, revision);
        let delay = match (is_changed, self.is_flushing()) {
            (true, true) => Duration::ZERO,
            (true, false) => SAVE_INTERVAL,
            (false, _) => {
                (self.node.core.config.dead_retention / 8).clamp(MIN_REFRESH_INTERVAL, MAX_REFRESH_INTERVAL)
            }
        };
        if turn.has_reached(file.saved_at.get() + delay)
            && let Some(attempt) = file.job.borrow_mut().try_start(turn, MAX_SAVE_BACKOFF)
        {
            self.spawn(attempt, Self::save_and_report);
        }
        if file.is_compaction_due.get()
            && let Some(attempt) = file.compaction.borrow_mut().try_start(turn, MAX_COMPACTION_BACKOFF)
        {
            file.is_compaction_due.set(false);
            self.spawn(attempt, Self::compact_and_report);
        }
    }

    /// Waits until the map's current contents are saved. Returns the error if they are not saved by `deadline`.
    pub(super) async fn wait_until_saved(&self, deadline: Instant) -> Option<String> {
        let (file, _flushing) = (self.file.get()?, self.flushes.clone());
        let revision = self.replica.contents().revision;
        self.replica.schedule();
        while !file.is_settled(revision)
            && timeout_at(deadline.into(), self.progress.notified()).await.is_ok()
        {}
        file.error(revision)
    }

    fn state_to_save(&self, file: &FileState, revision: u64) -> SavedState {
        let is_synced = self.replica.sync_state().is_synced();
        SavedState { revision, is_synced, absent_since: file.absences.borrow().earliest() }
    }

    async fn save_and_report(&self) {
        let Some(file) = self.file.get() else { return };
        let error = self.save(file).await.err().map(|error| error.to_string());
        self.report_save(file, error);
    }

    pub(super) fn report_save(&self, file: &FileState, error: Option<String>) {
        let mut health = lock(&self.replica.health);
        health.is_save_failing = error.is_some();
        health.save_error = error.as_ref().map(|error| format!("{}: {error}", file.store.place()));
        drop(health);

        file.last_error.replace(error.clone());
        match error {
            None => file.reset_backoff(),
            Some(error) => self.report_failure(file, &error),
        }
    }

    pub(super) fn report_failure(&self, file: &FileState, error: &str) {
        lock(&self.replica.health).save_failures += 1;
        let (name, path, line) =
            (&*self.replica.name, file.store.place(), LogLine::MapNotSaved.of(self.subject()));
        log!(
            self.node.core,
            line,
            warn[SharedMap],
            name,
            path,
            error,
            "cannot save a shared value; retrying"
        );
    }

    pub(super) async fn save(&self, file: &FileState) -> Result<(), ThreadError> {
        let files = &mut *file.files.lock().await;
        // The flag stays off if this save fails or panics, so that nothing is appended to a torn record.
        let may_append = std::mem::take(&mut files.is_intact) && !files.is_journal_overlong();
        let (state, mut contents) = self.describe(file);
        let last_sync = file.last_sync.replace(contents.last_sync);
        let journal_from = self.replica.options.journal_from;
        let mut changes = self.replica.update(|contents, _| contents.take_unsaved(journal_from));
        if let Some(mut keys) = changes.take_if(|_| may_append) {
            let mut writes = self.take_record(&mut keys);
            // The file must not claim to be in sync until it has all changes.
            while !keys.is_empty() {
                append(
                    file,
                    files,
                    journal::changes_record(&MapFile { writes, last_sync, ..contents.clone() }),
                )
                .await?;
                writes = self.take_record(&mut keys);
            }
            append(file, files, journal::changes_record(&MapFile { writes, ..contents })).await?;
            file.is_compaction_due.set(file.is_compaction_due.get() || files.needs_compaction());
        } else {
            let len = changes.as_ref().map_or(0, Vec::len);
            drop_in_background(changes, len);
            files.tail = None;
            contents.writes = self.all_writes().await;
            files.base = file.store.replace_base(contents).await?;
            if files.journal_len > 0 {
                file.store.change(FileChange::RemoveJournal).await?;
                files.journal_len = 0;
            }
        }
        files.is_intact = true;
        file.saved.set(state);
        file.saved_at.set(now());
        Ok(())
    }

    /// Returns the map's current state, and a file with everything except the entries.
    pub(super) fn describe(&self, file: &FileState) -> (SavedState, MapFile) {
        let replica = &self.replica;
        let (label, types) = (self.node.shared.credentials.read().labels.own, replica.types.to_bytes());
        replica.update(|contents, now| {
            let state = self.state_to_save(file, contents.revision);
            let description = MapFile {
                name: self.name(),
                label,
                types,
                ttl: replica.ttl(),
                expired_before: contents.map.expired_before(),
                last_sync: if state.is_synced {
                    state.absent_since.unwrap_or(now)
                } else {
                    file.last_sync.get()
                },
                origin: contents.history.origin,
                gap: contents.history.gap.map(|gap| (gap.last_sync, gap.provisional_before)),
                writes: Vec::new(),
            };
            (state, description)
        })
    }

    /// Collects the entries page by page, so that the node's thread stays responsive. The next save covers the
    /// changes in the meantime. A map without a journal fits into one page.
    pub(super) async fn all_writes(&self) -> Vec<Write> {
        let (mut writes, mut after) = (Vec::new(), None);
        loop {
            let mut page =
                self.replica.peek(|map| map.page(&Digest::default(), after.as_deref(), DEFAULT_JOURNAL_FROM));
            writes.append(&mut page.writes);
            after = page.next;
            if after.is_none() {
                return writes;
            }
            yield_now().await;
        }
    }
}
