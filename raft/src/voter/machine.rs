//! A voter's in-memory state machine. After a restart, the last snapshot is loaded and the log is replayed.
//!
//! A snapshot is taken in two steps. The state is encoded when openraft asks for a `SnapshotBuilder`, and the builder
//! later writes the result to disk. If the encoding fails, the voter can therefore decline to create the builder.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::internal::lock;
use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, RaftSnapshotBuilder};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::codec::{Codec, State};
use super::disk::Disk;
use super::types::{Command, Entry, Outcome, Snapshot, SnapshotMeta, StoredMembership, Types};

/// Maximum size of a snapshot, in bytes.
pub(super) const MAX_SNAPSHOT: usize = 256 << 20;

/// Delay before a failed snapshot is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// A handle to a voter's state machine and its latest snapshot. Clones share the same state machine and
/// snapshot.
#[derive(Clone)]
pub struct Machine {
    codec: Codec,
    applied: Arc<Mutex<Applied>>,
    /// The snapshot that is on disk.
    snapshot: Arc<std::sync::Mutex<Option<Snapshot>>>,
    /// Held while a new snapshot is written.
    writing: Arc<Mutex<()>>,
    /// Set if the last attempt to save a snapshot failed.
    save_failure: Arc<std::sync::Mutex<Option<SaveFailure>>>,
    disk: Disk,
}

struct SaveFailure {
    time: Instant,
    reason: String,
}

/// The application's state, and the position in the log that it reflects.
struct Applied {
    state: Box<dyn State>,
    /// The ID of the last applied log entry, and the last applied membership.
    meta: SnapshotMeta,
}

impl Applied {
    fn apply(&mut self, entry: Entry) -> io::Result<Outcome> {
        let log_id = entry.log_id;
        let outcome = match entry.payload {
            EntryPayload::Blank => Outcome(Ok(Bytes::new())),
            // Skipping a command would make this voter's state diverge.
            EntryPayload::Normal(Command(command)) => self.state.apply(&command).map_err(|why| {
                io::Error::other(format!("entry {} cannot be applied: {why}", log_id.index))
            })?,
            EntryPayload::Membership(membership) => {
                self.meta.last_membership = StoredMembership::new(Some(log_id), membership);
                Outcome(Ok(Bytes::new()))
            }
        };

        self.meta.last_log_id = Some(log_id);
        Ok(outcome)
    }
}

impl Machine {
    pub(super) fn new(codec: Codec, disk: Disk, snapshot: Option<Snapshot>) -> Result<Self, String> {
        let applied = match &snapshot {
            Some(Snapshot { meta, snapshot }) => {
                Applied { state: (codec.load)(snapshot)?, meta: meta.clone() }
            }
            None => Applied { state: (codec.initial)(), meta: SnapshotMeta::default() },
        };

        Ok(Self {
            codec,
            applied: Arc::new(Mutex::new(applied)),
            snapshot: Arc::new(snapshot.into()),
            writing: Arc::default(),
            save_failure: Arc::default(),
            disk,
        })
    }

    /// Runs an encoded query against the current local state.
    pub(super) async fn query(&self, query: &[u8]) -> Result<Bytes, String> {
        self.applied.lock().await.state.query(query)
    }

    /// Returns the size of the snapshot, in bytes.
    pub(super) fn snapshot_len(&self) -> usize {
        self.snapshot().as_ref().map_or(0, |snapshot| snapshot.snapshot.len())
    }

    fn snapshot(&self) -> std::sync::MutexGuard<'_, Option<Snapshot>> {
        lock(&self.snapshot)
    }

    fn save_failure(&self) -> std::sync::MutexGuard<'_, Option<SaveFailure>> {
        lock(&self.save_failure)
    }

    /// Returns a description of the failure if the last snapshot attempt failed.
    pub(super) fn problem(&self) -> Option<String> {
        let failure = self.save_failure();
        let reason = &failure.as_ref()?.reason;
        Some(format!("its log is growing because the state cannot be saved: {reason}"))
    }

    /// Encodes the state as a snapshot, and verifies that the snapshot can be decoded. The log entries that
    /// the snapshot covers will be purged, so an unreadable snapshot would lose them.
    async fn encode_snapshot(&self) -> Result<Snapshot, String> {
        let applied = self.applied.clone().lock_owned().await;
        let load = self.codec.load;
        let encode = move || {
            let meta = applied.meta.clone();
            let (state, verify) = applied.state.save()?;
            // Release the lock, so that the verification does not delay commands and queries.
            drop(applied);

            if state.len() > MAX_SNAPSHOT {
                return Err(format!("snapshot too large: {} bytes (max {MAX_SNAPSHOT})", state.len()));
            }
            load(&state)?;
            verify(&state)?;
            Ok(Snapshot { meta, snapshot: state })
        };
        spawn_blocking(encode).await.map_err(|error| error.to_string())?
    }

    /// Writes a snapshot to disk unless a newer snapshot exists, and returns the newer of the two.
    async fn write_if_newer(&self, new: Snapshot) -> io::Result<Snapshot> {
        let _writing = self.writing.lock().await;
        if let Some(current) = &*self.snapshot()
            && current.meta.last_log_id >= new.meta.last_log_id
        {
            return Ok(current.clone());
        }

        self.disk.write_snapshot(&new).await?;
        Ok(self.snapshot().insert(new).clone())
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<super::types::LogId>, StoredMembership)> {
        let meta = self.applied.lock().await.meta.clone();
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let mut applied = self.applied.lock().await;
            let outcome = applied.apply(entry)?;
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    /// `is_needed` means that openraft cannot continue without a snapshot. Otherwise, `None` postpones the snapshot.
    async fn try_create_snapshot_builder(&mut self, is_needed: bool) -> Option<SnapshotBuilder> {
        let has_failed_recently =
            self.save_failure().as_ref().is_some_and(|failure| failure.time.elapsed() < RETRY_DELAY);
        if has_failed_recently && !is_needed {
            return None;
        }

        let builder = self.get_snapshot_builder().await;
        *self.save_failure() = match &builder.encoded {
            Ok(_) => None,
            Err(reason) => Some(SaveFailure { time: Instant::now(), reason: reason.clone() }),
        };

        // A builder error would stop all voters at the same entry. Without a snapshot, they can continue with
        // a growing log.
        (is_needed || builder.encoded.is_ok()).then_some(builder)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { encoded: self.encode_snapshot().await, machine: self.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        let load = self.codec.load;
        let bytes = snapshot.clone();
        let unreadable = |why| io::Error::other(format!("the leader's snapshot cannot be read: {why}"));
        let state = spawn_blocking(move || load(&bytes)).await?.map_err(unreadable)?;

        self.write_if_newer(Snapshot { meta: meta.clone(), snapshot }).await?;
        *self.applied.lock().await = Applied { state, meta: meta.clone() };
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshot().clone())
    }
}

/// A builder that holds an encoded snapshot of the state machine until the snapshot is written to disk.
pub struct SnapshotBuilder {
    encoded: Result<Snapshot, String>,
    machine: Machine,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let snapshot = self.encoded.clone().map_err(io::Error::other)?;
        self.machine.write_if_newer(snapshot).await
    }
}
