//! Reads a map's base and journal when the map is opened.

use std::io::ErrorKind::{QuotaExceeded, StorageFull};
use std::time::Duration;

use memberlist_protocol::sync::lww_map::Write;
use memberlist_protocol::sync::map_file::journal::{self, Replay};
use memberlist_protocol::sync::map_file::{MapFile, MapFileError};
use tokio::task::yield_now;
use tokio::time::timeout;

use super::Saver;
use super::file_state::FileState;
use crate::maps::history::{Gap, History};
use crate::maps::local_map::budget::Writer;
use crate::maps::pushing::Pusher;
use crate::public_types::ShareError;
use crate::runtime::slices::drop_in_background;
use crate::runtime::store::MapStore;
use crate::runtime::{LogLine, ThreadError, log};

/// The timeout for the disk operations that run when a map is opened. It applies separately to reading the
/// map's file and to the first save.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of writes that are restored before the node's other actors get to run.
const RESTORE_BATCH_LEN: usize = 1024;

/// The contents of a map's files.
struct Loaded {
    /// The base, with the changes from the journal.
    file: Option<MapFile>,
    /// The result of replaying the journal, if there is a journal.
    replay: Option<Replay>,
}

impl Saver {
    /// Restores this node's copy of the map from its files, and checks that they can be written.
    pub(crate) async fn load(&self, pusher: &Pusher) -> Result<(), ShareError> {
        let Some(location) = &self.map.local.options.file else { return Ok(()) };
        if self.is_loaded() {
            return Ok(());
        }

        let store = location.open().map_err(|error| ShareError::Thread(error.to_string()))?;
        let decoded = with_disk_timeout(store.load(decode))
            .await
            .map_err(|error| file_error(&store, format!("cannot read it: {error}")))?;
        let Loaded { file, replay } = decoded.map_err(|error| unusable_file(&store, &error.to_string()))?;

        // Without a file, the copy has no writes that peers could have missed. One can follow in the same microsecond.
        let mut last_sync = self.map.local.created.saturating_sub(1);
        let mut has_later_writes = false;
        if let Some(file) = file {
            last_sync = file.last_sync;
            has_later_writes = file.writes.iter().any(|write| write.time() > last_sync);
            self.restore(file, pusher).await.map_err(|why| unusable_file(&store, &why))?;
        }
        if let Some(replay) = replay {
            self.log_ignored_changes(replay, store.place());
        }

        let has_journal = replay.is_some();
        let file_state = FileState::new(store, last_sync, has_later_writes, has_journal);
        self.save_first_time(&file_state).await?;
        self.file.get_or_init(|| file_state);
        Ok(())
    }

    /// Saves the map, so that opening it fails if its file cannot be written.
    async fn save_first_time(&self, file: &FileState) -> Result<(), ShareError> {
        match with_disk_timeout(self.save(file)).await {
            Ok(()) => Ok(()),
            // A full disk is no mistake in the settings, and does not stop a running node either.
            Err(ThreadError::Failed(error)) if matches!(error.kind(), StorageFull | QuotaExceeded) => {
                self.report_save(file, Some(error.to_string()));
                Ok(())
            }
            Err(error) => Err(file_error(&file.store, format!("cannot write it: {error}"))),
        }
    }

    /// Logs a warning if the journal could not be replayed in full.
    fn log_ignored_changes(&self, replay: Replay, path: &str) {
        let cause = match replay {
            Replay::Torn => "its last write was interrupted",
            Replay::OtherBase => "the file was replaced",
            _ => return,
        };

        let name = &*self.map.local.name;
        let line = LogLine::MapOutdated.of(self.map.subject());
        log!(
            self.map.node.core,
            line,
            warn,
            name,
            path,
            cause,
            "ignoring changes in the journal of a shared value"
        );
    }

    /// Restores this node's copy of the map from `file`. The error is the reason why the file is unusable.
    async fn restore(&self, file: MapFile, pusher: &Pusher) -> Result<(), String> {
        self.check_belongs_to_map(&file)?;
        self.restore_metadata(&file, pusher);
        self.restore_writes(&file.writes).await;

        let len = file.writes.len();
        drop_in_background(file.writes, len);

        // The budget is checked at the end, because the journal may remove entries of the base.
        self.check_restored_size()
    }

    fn check_belongs_to_map(&self, file: &MapFile) -> Result<(), String> {
        let local_map = &self.map.local;
        if *file.name != *local_map.name {
            return Err(format!(
                "it belongs to the shared value {:?}, not {:?}",
                file.name, &*local_map.name
            ));
        }

        let is_label_accepted = self.map.node.shared.credentials.read().labels.hears(file.label.as_bytes());
        if !is_label_accepted {
            return Err(
                "it belongs to a cluster with another label; use `accept_labels` if the label has changed"
                    .into(),
            );
        }

        // Ignore the types of a file without entries. An application release may have created the file,
        // failed to open the map, and then been rolled back.
        if !file.writes.is_empty()
            && let Some(why) = local_map.type_mismatch(&file.types)
        {
            return Err(format!(
                "it has incompatible types: {why}; restore the previous types, or use another name and file"
            ));
        }
        Ok(())
    }

    /// Restores everything except the entries.
    fn restore_metadata(&self, file: &MapFile, pusher: &Pusher) {
        self.map.local.update(|contents, now| {
            // Entries that expired during the downtime must stay expired, even if the TTL has been raised.
            let cutoff_of_old_ttl = file.ttl.map_or(0, |ttl| now.saturating_sub(ttl));
            let saved_cutoff = file.expired_before.min(now);
            contents.expire(cutoff_of_old_ttl.max(saved_cutoff));

            // If the file is older than the retention of tombstones, its history gets a gap. Its entries are then
            // provisional, because peers may have removed them without a trace.
            let gap = file.gap.map(|(last_sync, provisional_before)| Gap { last_sync, provisional_before });
            let saved_history = History { origin: file.origin, gap };
            // With a TTL, no entry outlives the tombstone that removes it, so the file is never too old.
            let retention = if file.ttl.is_some() { u64::MAX } else { self.map.local.retention() };
            contents.set_history(saved_history.restored(file.last_sync, now, retention));

            // The file may have writes that no running peer has, so each peer must confirm the whole copy.
            if !file.writes.is_empty() {
                contents.log.push_unlisted();
                pusher.skip_broadcasts_to(contents.log.end());
            }
        });
    }

    async fn restore_writes(&self, writes: &[Write]) {
        let local_map = &self.map.local;
        let no_limit = usize::MAX;

        for (index, batch) in writes.chunks(RESTORE_BATCH_LEN).enumerate() {
            if index > 0 {
                yield_now().await;
            }
            local_map.update(|contents, _| {
                for write in batch {
                    let write = write.clone();
                    let _ = local_map.with_eviction(contents, |contents| contents.apply(write, no_limit));
                }
            });
        }
    }

    fn check_restored_size(&self) -> Result<(), String> {
        let local_map = &self.map.local;
        let is_too_large = local_map.update(|contents, _| {
            let exceeds_limit = contents.map.memory() > local_map.limit(Writer::Peer);
            // An evicting map never exceeds its limit. Some evictions are normal, because the files of a full map
            // also have entries that were evicted before.
            let has_evicted_most = contents.map.evicted().protected > contents.map.len() as u64;
            exceeds_limit || has_evicted_most
        });

        if is_too_large {
            let budget = local_map.budget();
            return Err(format!("its entries exceed the budget of {budget} bytes: raise `max_bytes`"));
        }
        Ok(())
    }
}

/// Decodes the base, and replays the journal on it. An argument is `None` if that file does not exist.
fn decode(base: Option<Vec<u8>>, journal_bytes: Option<Vec<u8>>) -> Result<Loaded, MapFileError> {
    let Some(base) = base else {
        // A journal without a base is ignored, like the journal of another base.
        return Ok(Loaded { file: None, replay: journal_bytes.map(|_| Replay::OtherBase) });
    };

    let mut file = MapFile::read(&base)?;
    let checksum = journal::checksum_of(&base);
    let replay = match journal_bytes {
        Some(bytes) => Some(journal::replay(&mut file, checksum, &bytes)?),
        None => None,
    };
    Ok(Loaded { file: Some(file), replay })
}

async fn with_disk_timeout<T>(
    operation: impl Future<Output = Result<T, ThreadError>>,
) -> Result<T, ThreadError> {
    timeout(DISK_TIMEOUT, operation).await.unwrap_or(Err(ThreadError::Late(DISK_TIMEOUT)))
}

fn file_error(store: &MapStore, why: String) -> ShareError {
    ShareError::File { path: store.place().to_owned(), why }
}

fn unusable_file(store: &MapStore, why: &str) -> ShareError {
    file_error(store, format!("{why}; the file was left unchanged"))
}
