//! The [journal] of a large map, to which each save appends its changes.
//!
//! A *compaction* writes a new base in the background, and shortens the journal. A power failure at any step leaves
//! files that have every saved change.

use std::time::Instant;

use memberlist_protocol::sync::lww_map::{Key, Write};
use memberlist_protocol::sync::map_file::journal;
use tokio::time::timeout_at;

use super::file_state::{FileState, Files};
use super::replication::Replication;
use crate::runtime::ThreadError;
use crate::runtime::store::FileChange;

/// The limits for one record of the journal, which the node's thread encodes in a few milliseconds.
const MAX_RECORD_KEYS: usize = 8192;
const MAX_RECORD_BYTES: usize = 2 << 20;

impl Replication {
    /// Removes some of the `keys`, and returns their writes for one record of the journal.
    pub(super) fn take_record(&self, keys: &mut Vec<Key>) -> Vec<Write> {
        let mut taken = keys.split_off(keys.len().saturating_sub(MAX_RECORD_KEYS));
        taken.sort_unstable();
        taken.dedup();
        let (mut taken, mut writes, mut bytes) = (taken.into_iter(), Vec::new(), 0);
        self.replica.peek(|map| {
            while bytes < MAX_RECORD_BYTES
                && let Some(key) = taken.next()
            {
                writes.extend(map.get(&key).inspect(|write| bytes += write.size()));
            }
        });
        keys.extend(taken);
        writes
    }

    /// Moves the journal's changes into the base, where a release without journals finds them too.
    pub(super) async fn wait_until_compacted(&self, deadline: Instant) {
        let Some(file) = self.file.get().filter(|file| file.may_have_journal()) else { return };
        file.is_compaction_due.set(true);
        file.compaction.borrow_mut().reset_backoff();
        self.replica.schedule();
        while (file.is_compaction_due.get() || file.compaction.borrow().is_running())
            && timeout_at(deadline.into(), self.progress.notified()).await.is_ok()
        {}
    }

    pub(super) async fn compact_and_report(&self) {
        let Some(file) = self.file.get() else { return };
        let result = self.compact(file).await;
        file.files.lock().await.tail = None;
        match result {
            Ok(()) => file.compaction.borrow_mut().reset_backoff(),
            Err(error) => self.report_failure(file, &error.to_string()),
        }
    }

    async fn compact(&self, file: &FileState) -> Result<(), ThreadError> {
        {
            let files = &mut *file.files.lock().await;
            if files.journal_len == 0 {
                return Ok(());
            }
            files.tail = Some(Vec::new());
        }
        let (_, mut contents) = self.describe(file);
        contents.writes = self.all_writes().await;
        let base = file.store.prepare_base(contents).await?;

        let files = &mut *file.files.lock().await;
        // Otherwise a save has failed or has rewritten the base in the meantime.
        let Some(tail) = files.tail.take().filter(|_| files.is_intact) else { return Ok(()) };
        files.is_intact = false;
        // Until the journal is replaced, it is valid for both bases.
        append(file, files, journal::base_record(base.checksum)).await?;
        file.store.change(FileChange::SwitchBase).await?;
        (files.base, files.journal_len) = if tail.is_empty() {
            file.store.change(FileChange::RemoveJournal).await?;
            (base, 0)
        } else {
            let rest = [journal::start(base.checksum), tail].concat();
            let len = rest.len();
            file.store.change(FileChange::ReplaceJournal(rest)).await?;
            (base, len)
        };
        files.is_intact = true;
        Ok(())
    }
}

pub(super) async fn append(
    file: &FileState,
    files: &mut Files,
    mut record: Vec<u8>,
) -> Result<(), ThreadError> {
    files.tail.iter_mut().for_each(|tail| tail.extend(&record));
    let is_first = files.journal_len == 0;
    if is_first {
        record = [journal::start(files.base.checksum), record].concat();
    }
    files.journal_len += record.len();
    file.store
        .change(if is_first { FileChange::ReplaceJournal(record) } else { FileChange::Append(record) })
        .await
}
