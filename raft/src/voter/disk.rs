//! A voter's persistent storage. The file is read once, at startup. Writes take effect in order, and all
//! pending writes share one transaction and one flush.
//!
//! ```text
//! meta       "format", "identity", "vote", "purged", "snapshot", "types"  ──►  record
//! log        index                                                        ──►  entry
//! snapshots  (number of entries covered, offset)                          ──►  chunk of the encoded state
//! ```

use std::error::Error;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use actix_memberlist::internal::lock;
use bytes::Bytes;
use openraft::storage::IOFlushed;
use openraft::type_config::TypeConfigExt;
use openraft::{LogIdOptionExt, Snapshot};
use redb::{Database, ReadableDatabase, ReadableTable, Table, TableDefinition};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::random::Random;
use super::records;
use super::stored_types::StoredTypes;
use super::types::{self, Entry, LogId, Types, Vote};
use crate::encoding::{decode, encode};

/// The version of the file layout. Adding a key to the `meta` table does not require a new version, because
/// readers ignore unknown keys.
const FORMAT: u32 = 1;

const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");
const SNAPSHOTS: TableDefinition<(u64, u64), &[u8]> = TableDefinition::new("snapshots");

/// Size of the chunks in which a snapshot is written, in bytes. Chunking ensures that a log write is never
/// delayed by more than one chunk. The size is slightly less than a power of two, so that a chunk and its key
/// fit into one redb page.
const CHUNK_SIZE: usize = (1 << 20) - 256;

/// A function that opens the voter's database. On failure, the error string must be worded to follow the
/// prefix "the voter's file".
pub(super) type Opener = Arc<dyn Fn() -> Result<Database, String> + Send + Sync>;

type Failure = Box<dyn Error>;

/// The owner of a voter's file, identified by the name of the Raft group and the name of the node.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Owner {
    pub(super) group: String,
    pub(super) node: String,
}

/// The contents of a voter's file.
pub(super) struct Contents {
    /// The voter id.
    pub(super) id: u64,
    pub(super) vote: Option<Vote>,
    /// The last entry that has been removed from the start of the log.
    pub(super) purged: Option<LogId>,
    pub(super) entries: Vec<Entry>,
    pub(super) snapshot: Option<types::Snapshot>,
    pub(super) types: Option<StoredTypes>,
}

/// A modification of the file.
pub(super) enum Write {
    /// Stores the voter id and the file's owner.
    Identity(u64, Owner),
    Types(StoredTypes),
    Vote(Vote),
    Append(Vec<Entry>),
    /// Removes the log entries from the given index onwards.
    Truncate(u64),
    /// Removes the log entries up to and including the given entry.
    Purge(LogId),
    /// Stores a part of a snapshot. The key is the number of entries that the snapshot covers, and the offset.
    Chunk((u64, u64), Bytes),
    /// Makes a new snapshot the current one. All of the snapshot's chunks must already have been written.
    Snapshot(types::Snapshot),
}

enum DiskRequest {
    Write(Write, IOFlushed<Types>),
    Close(IOFlushed<Types>),
}

/// A handle to the task that writes the voter's file. The task's queue is unbounded, because the queued
/// entries are already held in memory by the log.
#[derive(Clone)]
pub(super) struct Disk {
    requests: mpsc::UnboundedSender<DiskRequest>,
    commit_start: CommitStart,
}

/// The time at which the running transaction began, if there is one.
type CommitStart = Arc<Mutex<Option<Instant>>>;

impl Disk {
    /// Opens and reads the file. A new file gets a new voter id.
    pub(super) async fn open(open: Opener, owner: Owner, random: Random) -> Result<(Self, Contents), String> {
        let opened = blocking(move || {
            let database = open()?;
            load(&database, owner, &random).map(|contents| (database, contents))
        });
        let (database, contents) = opened.await?;

        let (requests, receiver) = mpsc::unbounded_channel();
        let commit_start = CommitStart::default();
        Types::spawn(write_until_closed(Arc::new(database), receiver, commit_start.clone()));
        Ok((Self { requests, commit_start }, contents))
    }

    /// Returns how long the running transaction has taken so far, or zero if the disk is idle.
    pub(super) fn busy_for(&self) -> Duration {
        lock(&self.commit_start).map_or(Duration::ZERO, |start| start.elapsed())
    }

    /// Queues a write, and notifies `done` when the write is durable.
    pub(super) fn queue(&self, write: Write, done: IOFlushed<Types>) -> io::Result<()> {
        self.requests.send(DiskRequest::Write(write, done)).map_err(|_| closed())
    }

    /// Performs a write, and waits until it is durable.
    pub(super) async fn write(&self, write: Write) -> io::Result<()> {
        let (done, written) = Types::oneshot();
        self.queue(write, IOFlushed::signal(done))?;
        written.await.map_err(|_| closed())?
    }

    /// Replaces the snapshot. The old snapshot stays valid until the new snapshot is complete.
    pub(super) async fn write_snapshot(&self, snapshot: &types::Snapshot) -> io::Result<()> {
        let covered_entries = snapshot.meta.last_log_id.next_index();
        let state = &snapshot.snapshot;
        for start in (0..state.len()).step_by(CHUNK_SIZE) {
            let end = state.len().min(start + CHUNK_SIZE);
            let key = (covered_entries, start as u64);
            self.write(Write::Chunk(key, state.slice(start..end))).await?;
        }
        self.write(Write::Snapshot(snapshot.clone())).await
    }

    /// Flushes the queued writes and closes the file.
    pub(super) async fn close(&self) {
        let (done, closed) = Types::oneshot();
        if self.requests.send(DiskRequest::Close(IOFlushed::signal(done))).is_ok() {
            let _ = closed.await;
        }
    }
}

fn closed() -> io::Error {
    io::Error::other("the file is closed")
}

/// Runs `work` on the blocking thread pool. If `work` panics, the error reports that the file is damaged,
/// because redb panics on some damaged files.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| format!("is damaged: {error}"))?
}

/// The requests that were waiting in the queue at the same time.
#[derive(Default)]
struct Batch {
    writes: Vec<Write>,
    /// The callback of each write.
    waiters: Vec<IOFlushed<Types>>,
    close_request: Option<IOFlushed<Types>>,
}

impl Batch {
    fn of(requests: impl Iterator<Item = DiskRequest>) -> Self {
        let mut batch = Self::default();
        for request in requests {
            match request {
                DiskRequest::Write(write, done) => {
                    batch.writes.push(write);
                    batch.waiters.push(done);
                }
                DiskRequest::Close(done) => batch.close_request = Some(done),
            }
        }
        batch
    }
}

/// Commits each batch of waiting writes in one transaction, until the file is closed.
async fn write_until_closed(
    database: Arc<Database>,
    mut requests: mpsc::UnboundedReceiver<DiskRequest>,
    commit_start: CommitStart,
) {
    let mut received = Vec::new();
    let mut last_commit = Ok(());
    let mut close_request = None;
    while close_request.is_none() && requests.recv_many(&mut received, usize::MAX).await > 0 {
        let batch = Batch::of(received.drain(..));
        let writes = batch.writes;
        close_request = batch.close_request;

        // After a failure, all later writes fail with the same error, because the log would have a gap.
        if last_commit.is_ok() && !writes.is_empty() {
            let database = database.clone();
            *lock(&commit_start) = Some(Instant::now());
            last_commit = blocking(move || commit(&database, &writes)).await;
            *lock(&commit_start) = None;
        }
        for done in batch.waiters {
            let outcome = last_commit.clone().map_err(|why| io::Error::other(format!("its file {why}")));
            done.io_completed(outcome);
        }
    }

    // Dropping the database writes to its file, which must not block the voter's thread.
    let _ = tokio::task::spawn_blocking(|| drop(database)).await;
    if let Some(done) = close_request {
        done.io_completed(Ok(()));
    }
}

/// Commits the writes atomically and durably. Two-phase commit would double the flushes, and is not needed
/// because redb detects an incomplete commit by its checksums.
pub(super) fn commit(database: &Database, writes: &[Write]) -> Result<(), String> {
    write_transaction(database, writes).map_err(|error| format!("cannot be written: {error}"))
}

fn write_transaction(database: &Database, writes: &[Write]) -> Result<(), Failure> {
    let transaction = database.begin_write()?;
    let mut tables = Tables {
        meta: transaction.open_table(META)?,
        log: transaction.open_table(LOG)?,
        snapshots: transaction.open_table(SNAPSHOTS)?,
    };
    for write in writes {
        tables.write(write)?;
    }

    // The tables borrow the transaction.
    drop(tables);
    Ok(transaction.commit()?)
}

struct Tables<'t> {
    meta: Table<'t, &'static str, &'static [u8]>,
    log: Table<'t, u64, &'static [u8]>,
    snapshots: Table<'t, (u64, u64), &'static [u8]>,
}

impl Tables<'_> {
    fn write(&mut self, write: &Write) -> Result<(), Failure> {
        match write {
            Write::Identity(id, owner) => {
                self.set("format", &FORMAT)?;
                self.set("identity", &(*id, owner.clone()))?;
            }
            Write::Types(types) => self.set("types", types)?,
            Write::Vote(vote) => self.set("vote", &records::Vote::from(*vote))?,
            Write::Append(entries) => {
                for entry in entries {
                    let record = encode(&records::Entry::from(entry))?;
                    self.log.insert(entry.log_id.index, &*record)?;
                }
            }
            // Remove rows one at a time, because `retain` copies a page for each removed row.
            Write::Truncate(from) => {
                while self.log.last()?.is_some_and(|(index, _)| index.value() >= *from) {
                    self.log.pop_last()?;
                }
            }
            Write::Purge(last) => {
                while self.log.first()?.is_some_and(|(index, _)| index.value() <= last.index) {
                    self.log.pop_first()?;
                }
                self.set("purged", &records::LogId::from(*last))?;
            }
            Write::Chunk(key, bytes) => {
                self.snapshots.insert(key, &**bytes)?;
            }
            Write::Snapshot(snapshot) => {
                let covered_entries = snapshot.meta.last_log_id.next_index();
                let meta = records::SnapshotMeta::from(snapshot);
                // Remove the chunks of all other snapshots.
                self.snapshots
                    .retain(|(entries, offset), _| entries == covered_entries && offset < meta.len)?;
                self.set("snapshot", &meta)?;
            }
        }
        Ok(())
    }

    fn set<T: Serialize + DeserializeOwned>(&mut self, key: &str, value: &T) -> Result<(), Failure> {
        self.meta.insert(key, &*encode(value)?)?;
        Ok(())
    }
}

/// Reads the file, and checks that it belongs to `owner`. A new file first gets that owner and a random voter id.
pub(super) fn load(database: &Database, owner: Owner, random: &Random) -> Result<Contents, String> {
    let unreadable = |error: Failure| format!("is damaged or is not a voter file: {error}");
    if is_new(database).map_err(unreadable)? {
        commit(database, &[Write::Identity(random.number(), owner.clone())])?;
    }

    match get::<u32>(database, "format").map_err(unreadable)? {
        Some(FORMAT) => {}
        Some(format) => {
            return Err(format!("has format version {format}, but this release reads version {FORMAT}"));
        }
        None => return Err(unreadable("missing format version".into())),
    }

    let (stored_owner, contents) = read(database).map_err(unreadable)?;
    if stored_owner != owner {
        let Owner { node, group } = stored_owner;
        return Err(format!("belongs to the node {node:?} in the group {group:?}"));
    }
    Ok(contents)
}

fn is_new(database: &Database) -> Result<bool, Failure> {
    Ok(database.begin_read()?.list_tables()?.next().is_none())
}

/// Reads a record of the `meta` table.
fn get<T: DeserializeOwned>(database: &Database, key: &str) -> Result<Option<T>, Failure> {
    let table = database.begin_read()?.open_table(META)?;
    let value = table.get(key)?;
    Ok(value.map(|value| decode(value.value())).transpose()?)
}

fn read(database: &Database) -> Result<(Owner, Contents), Failure> {
    let (id, owner) = get(database, "identity")?.ok_or("missing voter identity")?;

    let mut entries = Vec::new();
    for row in database.begin_read()?.open_table(LOG)?.iter()? {
        let (_, record) = row?;
        let entry = decode::<records::Entry>(record.value())?;
        entries.push(entry.try_into()?);
    }

    let contents = Contents {
        id,
        vote: get::<records::Vote>(database, "vote")?.map(Into::into),
        purged: get::<records::LogId>(database, "purged")?.map(Into::into),
        entries,
        snapshot: get(database, "snapshot")?.map(|meta| read_snapshot(database, meta)).transpose()?,
        types: get(database, "types")?,
    };
    Ok((owner, contents))
}

fn read_snapshot(database: &Database, meta: records::SnapshotMeta) -> Result<types::Snapshot, Failure> {
    let len = meta.len;
    let meta = types::SnapshotMeta::try_from(meta)?;
    let covered_entries = meta.last_log_id.next_index();

    let mut state = Vec::new();
    let keys = (covered_entries, 0)..(covered_entries, len);
    for row in database.begin_read()?.open_table(SNAPSHOTS)?.range(keys)? {
        let (_, chunk) = row?;
        state.extend_from_slice(chunk.value());
    }

    if state.len() as u64 != len {
        return Err(format!("incomplete snapshot: {} of {len} bytes", state.len()).into());
    }
    Ok(Snapshot { meta, snapshot: state.into() })
}
