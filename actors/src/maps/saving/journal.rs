//! The [journal] of a large map, and its compaction, which writes a new base in the background. A power failure at any
//! step leaves files that have every saved change.

use std::time::Instant;

use memberlist_protocol::sync::lww_map::{Key, Write};
use memberlist_protocol::sync::map_file::journal;

use super::Saver;
use super::file_state::{FileState, Files};
use crate::runtime::ThreadError;
use crate::runtime::store::{Base, FileChange};

/// The limits for one record of the journal, which the node's thread encodes in a few milliseconds.
const MAX_RECORD_KEYS: usize = 8192;
const MAX_RECORD_BYTES: usize = 2 << 20;

impl Saver {
    /// Removes some of the `unsaved_keys`, and returns their writes for one record of the journal.
    pub(super) fn take_record(&self, unsaved_keys: &mut Vec<Key>) -> Vec<Write> {
        let first_index = unsaved_keys.len().saturating_sub(MAX_RECORD_KEYS);
        let mut record_keys = unsaved_keys.split_off(first_index);
        record_keys.sort_unstable();
        record_keys.dedup();

        let mut record_keys = record_keys.into_iter();
        let mut writes = Vec::new();
        self.map.local.peek(|map| {
            let mut bytes = 0;
            while bytes < MAX_RECORD_BYTES {
                let Some(key) = record_keys.next() else { break };
                if let Some(write) = map.get(&key) {
                    bytes += write.size();
                    writes.push(write);
                }
            }
        });

        // The keys that did not fit are left for the next record.
        unsaved_keys.extend(record_keys);
        writes
    }

    /// Starts a compaction, and waits for it until `deadline`. This moves the journal's changes into the base, so that
    /// a clean shutdown leaves the whole map in one file.
    pub(crate) async fn wait_until_compacted(&self, deadline: Instant) {
        let Some(file) = self.file.get().filter(|file| file.may_have_journal()) else { return };
        file.is_compaction_due.set(true);
        file.compaction_job.borrow_mut().reset_backoff();
        self.map.local.schedule();

        let is_pending = || file.is_compaction_due.get() || file.compaction_job.borrow().is_running();
        self.map.wait_while(deadline, is_pending).await;
    }

    pub(super) async fn compact_and_report(&self) {
        let Some(file) = self.file.get() else { return };
        let result = self.compact(file).await;
        // Stop collecting records even if the compaction has failed.
        file.files.lock().await.records_during_compaction = None;
        match result {
            Ok(()) => file.compaction_job.borrow_mut().reset_backoff(),
            Err(error) => self.report_save_failure(file, &error.to_string()),
        }
    }

    async fn compact(&self, file: &FileState) -> Result<(), ThreadError> {
        let mut files = file.files.lock().await;
        if files.journal_len == 0 {
            return Ok(());
        }
        // Saves continue while the new base is written. Their records are collected, and become the new journal.
        files.records_during_compaction = Some(Vec::new());
        drop(files);

        let (_, mut map_file) = self.describe(file);
        map_file.writes = self.all_writes().await;
        let new_base = file.store.prepare_base(map_file).await?;

        let mut files = file.files.lock().await;
        let new_records = files.records_during_compaction.take();
        match new_records {
            Some(records) if files.is_intact => switch_base(file, &mut files, new_base, records).await,
            // A save has failed or has rewritten the base in the meantime.
            _ => Ok(()),
        }
    }
}

/// Makes the prepared `new_base` the map's base, with a journal that has only the `new_records`.
async fn switch_base(
    file: &FileState,
    files: &mut Files,
    new_base: Base,
    new_records: Vec<u8>,
) -> Result<(), ThreadError> {
    // The flag stays off if any step fails, so that the next save rewrites the base.
    files.is_intact = false;
    // This record makes the journal valid for both bases, until the journal is replaced.
    append(file, files, journal::base_record(new_base.checksum)).await?;
    file.store.change(FileChange::SwitchBase).await?;

    if new_records.is_empty() {
        file.store.change(FileChange::RemoveJournal).await?;
        files.journal_len = 0;
    } else {
        let new_journal = [journal::start(new_base.checksum), new_records].concat();
        let journal_len = new_journal.len();
        file.store.change(FileChange::ReplaceJournal(new_journal)).await?;
        files.journal_len = journal_len;
    }
    files.base = new_base;
    files.is_intact = true;
    Ok(())
}

/// Appends an encoded record to the journal, and creates the journal if there is none. During a compaction, also keeps
/// the record for the next journal.
pub(super) async fn append(file: &FileState, files: &mut Files, record: Vec<u8>) -> Result<(), ThreadError> {
    if let Some(records) = &mut files.records_during_compaction {
        records.extend(&record);
    }

    let change = if files.journal_len == 0 {
        let new_journal = [journal::start(files.base.checksum), record].concat();
        files.journal_len = new_journal.len();
        FileChange::ReplaceJournal(new_journal)
    } else {
        files.journal_len += record.len();
        FileChange::Append(record)
    };
    file.store.change(change).await
}
