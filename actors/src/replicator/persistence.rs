//! Reads a map's file when the map is opened, and keeps the file up to date.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use memberlist_protocol::internal::lock;
use memberlist_protocol::sync::map_file::MapFile;
use tokio::time::timeout;

use super::absences::Absences;
use super::file_state::{FileState, SavedState};
use super::history::{Gap, History};
use super::job::Turn;
use super::replication::Replication;
use crate::public_types::ShareError;
use crate::runtime::store::RunningStore;
use crate::runtime::{LogLine, ThreadError, log, now};

/// The timeout for the disk operations that run when a map is opened. It applies separately to reading the
/// map's file and to the first save.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);

/// The minimum time between two saves of a map to its file. The minimum does not apply while a flush is
/// waiting for the save.
const SAVE_INTERVAL: Duration = Duration::from_millis(100);

const MAX_SAVE_BACKOFF: Duration = Duration::from_secs(2);

/// The minimum interval between periodic saves of an unchanged map. These saves update the time of the last
/// sync, which is stored in the file. The actual interval is one eighth of the tombstone retention period,
/// clamped between this value and `MAX_REFRESH_INTERVAL`.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(3600);

impl Replication {
    /// Restores this node's copy of the map from its file, and checks that the file can be written.
    pub(super) async fn load(&self) -> Result<(), ShareError> {
        let Some(file) = self.replica.options.file.as_ref().filter(|_| !self.is_loaded()) else {
            return Ok(());
        };
        let store =
            RunningStore::start(file.place()).map_err(|error| ShareError::Thread(error.to_string()))?;
        let path = store.place().to_owned();
        let failed = |why: String| ShareError::File { path: path.clone(), why };
        let record =
            store.load(DISK_TIMEOUT).await.map_err(|error| failed(format!("cannot read it: {error}")))?;
        let (last_sync, has_later_writes) = match record {
            Some(record) => {
                let file = MapFile::read(&record).map_err(|error| error.to_string());
                let restored = file.and_then(|file| self.restore(file));
                restored.map_err(|why| failed(format!("{why}; the file was left unchanged")))?
            }
            None => (self.replica.created, false),
        };
        let file = FileState {
            store,
            job: RefCell::default(),
            saved: Cell::default(),
            saved_at: Cell::new(now()),
            last_sync: Cell::new(last_sync),
            absences: RefCell::new(Absences::after_restart(has_later_writes.then_some(last_sync))),
            last_error: RefCell::default(),
        };
        let saved =
            timeout(DISK_TIMEOUT, self.save(&file)).await.unwrap_or(Err(ThreadError::Late(DISK_TIMEOUT)));
        saved.map_err(|error| failed(format!("cannot write it: {error}")))?;
        self.file.get_or_init(|| file);
        Ok(())
    }

    /// Restores this node's copy of the map from `file`. On success, returns the time at which the saved copy
    /// was last in sync with peers, and whether the file has later writes. On failure, returns the reason why
    /// the file is unusable.
    fn restore(&self, file: MapFile) -> Result<(u64, bool), String> {
        let replica = &self.replica;
        if *file.name != *replica.name {
            return Err(format!("it belongs to the shared value {:?}, not {:?}", file.name, &*replica.name));
        }
        if !self.node.credentials.read().labels.hears(file.label.as_bytes()) {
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
            file.writes.into_iter().try_for_each(|write| replica.apply(contents, write).map(drop)).map_err(
                |_| format!("its entries exceed the budget of {} bytes: raise `max_bytes`", replica.budget()),
            )
        })?;
        Ok((file.last_sync, has_later_writes))
    }

    pub(super) fn plan_save(self: &Rc<Self>, turn: &mut Turn) {
        let Some(file) = self.file.get() else { return };
        let (revision, log_end) = {
            let contents = self.replica.contents();
            (contents.revision, contents.log.end())
        };
        let (view, time, retention) = (self.node.view(), self.replica.now(), self.replica.retention());
        file.absences.borrow_mut().update(&self.holders.borrow(), &view, log_end, time, retention);
        let is_changed = file.saved.get() != self.state_to_save(file, revision);
        let delay = match (is_changed, self.is_flushing()) {
            (true, true) => Duration::ZERO,
            (true, false) => SAVE_INTERVAL,
            (false, _) => {
                (self.node.config.dead_retention / 8).clamp(MIN_REFRESH_INTERVAL, MAX_REFRESH_INTERVAL)
            }
        };
        if turn.has_reached(file.saved_at.get() + delay)
            && let Some(attempt) = file.job.borrow_mut().try_start(turn, MAX_SAVE_BACKOFF)
        {
            self.spawn(attempt, Self::save_and_report);
        }
    }

    fn state_to_save(&self, file: &FileState, revision: u64) -> SavedState {
        let is_synced = self.replica.sync_state().is_synced();
        SavedState { revision, is_synced, absent_since: file.absences.borrow().earliest() }
    }

    async fn save_and_report(&self) {
        let Some(file) = self.file.get() else { return };
        let error = self.save(file).await.err().map(|error| error.to_string());
        let mut health = lock(&self.replica.health);
        health.save_failures += u64::from(error.is_some());
        health.is_save_failing = error.is_some();
        drop(health);
        file.last_error.replace(error.clone());
        let Some(error) = error else { return file.reset_backoff() };
        let (name, path, line) =
            (&*self.replica.name, file.store.place(), LogLine::MapNotSaved.of(self.subject()));
        log!(self.node, line, warn, name, path, error, "cannot save a shared value; retrying");
    }

    async fn save(&self, file: &FileState) -> Result<(), ThreadError> {
        let replica = &self.replica;
        let (label, types) = (self.node.credentials.read().labels.own, replica.types.to_bytes());
        let (state, snapshot) = replica.update(|contents, now| {
            let state = self.state_to_save(file, contents.revision);
            let snapshot = MapFile {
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
                writes: contents.map.writes().collect(),
            };
            (state, snapshot)
        });
        file.last_sync.set(snapshot.last_sync);
        file.store.save_with(move || snapshot.to_bytes()).await?;
        file.saved.set(state);
        file.saved_at.set(now());
        Ok(())
    }
}
