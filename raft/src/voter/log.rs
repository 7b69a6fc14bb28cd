//! A voter's log and vote. Reads are served from memory, and writes go to both memory and disk.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard};

use actix_memberlist::internal::lock;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogIdOptionExt, LogState, RaftLogReader};

use super::disk::{Disk, Write};
use super::types::{Entry, LogId, Types, Vote};

/// The number of bytes that each entry adds to the log's size, in addition to its command.
const OVERHEAD: usize = 256;

/// Maximum total size of the entries in one message, in bytes. A single entry may exceed it.
const MAX_BATCH_SIZE: usize = 256 << 10;

/// A handle to a voter's Raft log. Clones share the same log.
#[derive(Clone)]
pub struct Log {
    memory: Arc<Mutex<Memory>>,
    disk: Disk,
}

struct Memory {
    vote: Option<Vote>,
    /// The last entry that has been removed from the start of the log, because a snapshot covers it.
    purged: Option<LogId>,
    entries: BTreeMap<u64, Entry>,
    /// Total size of the entries, in bytes.
    size: usize,
    /// Entries below this index must be purged, even if they are still being replicated to a follower.
    overdue_below: u64,
}

fn size(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(command) => OVERHEAD + command.0.len(),
        _ => OVERHEAD,
    }
}

impl Memory {
    fn append(&mut self, entries: impl IntoIterator<Item = Entry>) {
        for entry in entries {
            self.size += size(&entry);
            if let Some(replaced) = self.entries.insert(entry.log_id.index, entry) {
                self.size -= size(&replaced);
            }
        }
    }

    fn retain(&mut self, range: impl RangeBounds<u64>) {
        self.entries.retain(|index, _| range.contains(index));
        self.size = self.entries.values().map(size).sum();
    }

    /// Returns the entries in `range`. A reversed range is empty, whereas `BTreeMap::range` would panic.
    fn range(&self, range: impl RangeBounds<u64>) -> impl Iterator<Item = &Entry> {
        let from = self.entries.range((range.start_bound().cloned(), Bound::Unbounded));
        from.take_while(move |(index, _)| range.contains(index)).map(|(_, entry)| entry)
    }
}

impl Log {
    pub(super) fn new(disk: Disk, vote: Option<Vote>, purged: Option<LogId>, entries: Vec<Entry>) -> Self {
        let mut memory = Memory { vote, purged, entries: BTreeMap::new(), size: 0, overdue_below: 0 };
        memory.append(entries);
        Self { memory: Arc::new(Mutex::new(memory)), disk }
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        lock(&self.memory)
    }

    /// Marks the log entries up to and including index `last` as overdue for purging. Overdue entries are not
    /// replicated, so a follower that still needs them receives a snapshot instead.
    pub(super) fn set_overdue(&self, last: u64) {
        self.memory().overdue_below = last + 1;
    }

    pub(super) fn is_overdue(&self, index: u64) -> bool {
        index < self.memory().overdue_below
    }

    /// Returns the index of the last entry that must be purged to shrink the log to half of `limit` bytes, or
    /// `None` if the log does not exceed `limit`.
    pub(super) fn excess(&self, limit: usize) -> Option<u64> {
        let memory = self.memory();
        if memory.size <= limit {
            return None;
        }

        let mut remaining_size = memory.size;
        for (index, entry) in &memory.entries {
            remaining_size -= size(entry);
            if remaining_size <= limit / 2 {
                return Some(*index);
            }
        }
        None
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        Ok(self.memory().range(range).cloned().collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut batch = Vec::new();
        let mut batch_size = 0;
        for entry in self.memory().range(start..end) {
            batch_size += size(entry);
            if batch_size > MAX_BATCH_SIZE && !batch.is_empty() {
                break;
            }
            batch.push(entry.clone());
        }
        Ok(batch)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.memory().vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let memory = self.memory();
        let last = memory.entries.last_key_value().map(|(_, entry)| entry.log_id);
        Ok(LogState { last_purged_log_id: memory.purged, last_log_id: last.or(memory.purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.disk.write(Write::Vote(*vote)).await?;
        self.memory().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry, IntoIter: Send> + Send,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        self.memory().append(entries.iter().cloned());
        self.disk.queue(Write::Append(entries), flushed)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.memory().retain(..last.next_index());
        self.disk.write(Write::Truncate(last.next_index())).await
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        let mut memory = self.memory();
        memory.retain((Bound::Excluded(last.index), Bound::Unbounded));
        memory.purged = Some(last);
        // There is no need to wait. If this write fails, the next write fails too.
        self.disk.queue(Write::Purge(last), IOFlushed::noop())
    }
}
