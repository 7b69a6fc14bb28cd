//! Reads a map's files when the map is opened.

use std::io::ErrorKind::{QuotaExceeded, StorageFull};
use std::time::Duration;

use memberlist_protocol::sync::lww_map::Room;
use memberlist_protocol::sync::map_file::journal::{self, Replay};
use memberlist_protocol::sync::map_file::{MapFile, MapFileError};
use tokio::task::yield_now;
use tokio::time::timeout;

use super::budget::Writer;
use super::file_state::FileState;
use super::history::{Gap, History};
use super::replication::Replication;
use crate::public_types::ShareError;
use crate::runtime::slices::drop_in_background;
use crate::runtime::{LogLine, ThreadError, log};

/// The timeout for the disk operations that run when a map is opened. It applies separately to reading the
/// map's file and to the first save.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of writes that are restored before the node's other actors get to run.
const RESTORED_PER_TURN: usize = 1024;

/// The contents of a map's files.
struct Loaded {
    /// The base, with the changes from the journal.
    file: Option<MapFile>,
    /// The result of replaying the journal, if there is a journal.
    journal: Option<Replay>,
}

fn decode(base: Option<Vec<u8>>, journal: Option<Vec<u8>>) -> Result<Loaded, MapFileError> {
    let Some(base) = base else {
        return Ok(Loaded { file: None, journal: journal.map(|_| Replay::OtherBase) });
    };
    let (mut file, checksum) = (MapFile::read(&base)?, journal::checksum_of(&base));
    let journal = journal.map(|journal| journal::replay(&mut file, checksum, &journal)).transpose()?;
    Ok(Loaded { file: Some(file), journal })
}

impl Replication {
    /// Restores this node's copy of the map from its files, and checks that they can be written.
    pub(super) async fn load(&self) -> Result<(), ShareError> {
        let Some(file) = self.replica.options.file.as_ref().filter(|_| !self.is_loaded()) else {
            return Ok(());
        };
        let store = file.open().map_err(|error| ShareError::Thread(error.to_string()))?;
        let path = store.place().to_owned();
        let failed = |why: String| ShareError::File { path: path.clone(), why };
        let unusable = |why: String| failed(format!("{why}; the file was left unchanged"));
        let loaded =
            timeout(DISK_TIMEOUT, store.load(decode)).await.unwrap_or(Err(ThreadError::Late(DISK_TIMEOUT)));
        let loaded = loaded.map_err(|error| failed(format!("cannot read it: {error}")))?;
        let Loaded { file, journal } = loaded.map_err(|error| unusable(error.to_string()))?;
        let (last_sync, has_later_writes) = match file {
            Some(file) => self.restore(file).await.map_err(unusable)?,
            None => (self.replica.created, false),
        };
        if let Some(outcome @ (Replay::Torn | Replay::OtherBase)) = journal {
            let cause = if outcome == Replay::Torn {
                "its last write was interrupted"
            } else {
                "the file was replaced"
            };
            let (name, line) = (&*self.replica.name, LogLine::MapOutdated.of(self.subject()));
            log!(
                self.node.core,
                line,
                warn,
                name,
                path,
                cause,
                "ignoring changes in the journal of a shared value"
            );
        }
        let file = FileState::new(store, last_sync, has_later_writes, journal.is_some());
        let saved =
            timeout(DISK_TIMEOUT, self.save(&file)).await.unwrap_or(Err(ThreadError::Late(DISK_TIMEOUT)));
        match saved {
            // A full disk is no mistake in the settings, and does not stop a running node either.
            Err(ThreadError::Failed(error)) if matches!(error.kind(), StorageFull | QuotaExceeded) => {
                self.report_save(&file, Some(error.to_string()));
            }
            saved => saved.map_err(|error| failed(format!("cannot write it: {error}")))?,
        }
        self.file.get_or_init(|| file);
        Ok(())
    }

    /// Restores this node's copy of the map from `file`. On success, returns the time at which the saved copy
    /// was last in sync with peers, and whether the file has later writes. On failure, returns the reason why
    /// the file is unusable.
    async fn restore(&self, file: MapFile) -> Result<(u64, bool), String> {
        let replica = &self.replica;
        if *file.name != *replica.name {
            return Err(format!("it belongs to the shared value {:?}, not {:?}", file.name, &*replica.name));
        }
        if !self.node.shared.credentials.read().labels.hears(file.label.as_bytes()) {
            return Err(
                "it belongs to a cluster with another label; use `accept_labels` if the label has changed"
                    .into(),
            );
        }
        // Ignore the types of a file without entries. An application release may have created the file,
        // failed to open the map, and then been rolled back.
        if let Some(why) = replica.mismatch(&file.types).filter(|_| !file.writes.is_empty()) {
            return Err(format!("it has incompatible types: {why}"));
        }
        let has_later_writes = file.writes.iter().any(|write| write.time() > file.last_sync);
        replica.update(|contents, now| {
            // Entries that expired during the downtime must stay expired, even if the TTL has been raised.
            let expired_before =
                file.ttl.map_or(0, |ttl| now.saturating_sub(ttl)).max(file.expired_before.min(now));
            contents.expire(expired_before);
            let gap = file.gap.map(|(last_sync, provisional_before)| Gap { last_sync, provisional_before });
            let history = History { origin: file.origin, gap };
            // With a TTL, no entry outlives the tombstone that removes it.
            let retention = if file.ttl.is_some() { u64::MAX } else { replica.retention() };
            contents.set_history(history.restored(file.last_sync, now, retention));
            if !file.writes.is_empty() {
                // The file may have writes that no running holder has, so each holder must confirm the copy.
                contents.log.push_unlisted();
                self.broadcast.set(contents.log.end());
            }
        });
        // The budget is checked at the end, because the journal may remove entries of the base.
        for (number, writes) in file.writes.chunks(RESTORED_PER_TURN).enumerate() {
            if number > 0 {
                yield_now().await;
            }
            replica.update(|contents, _| {
                for write in writes {
                    let _ = replica.account(contents, |contents| {
                        contents.apply(write.clone(), Room::Memory(usize::MAX))
                    });
                }
            });
        }
        let len = file.writes.len();
        drop_in_background(file.writes, len);
        // The files of a full evicting map also have some entries that were evicted before.
        let is_too_large = replica.update(|contents, _| {
            replica.budget_used(contents) > replica.limit(Writer::Peer)
                || contents.map.evicted().protected > contents.map.len() as u64
        });
        if is_too_large {
            return Err(format!(
                "its entries exceed the budget of {} bytes: raise `max_bytes`",
                replica.budget()
            ));
        }
        Ok((file.last_sync, has_later_writes))
    }
}
