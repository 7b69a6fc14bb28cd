//! The files of persistent maps in a [`MemoryStore`], and simulated power failures. The base with the empty
//! name is the store's record.

use std::io;

use memberlist_protocol::internal::lock;

use super::{Inner, MemoryStore};
use crate::runtime::store::locked::{FileChange, JOURNAL_SUFFIX, NEXT_BASE_SUFFIX};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Power {
    On,
    /// The power fails during the write that follows this many writes.
    FailsAfter(u64),
    Off,
}

impl Inner {
    fn file(&self, name: &str) -> Option<Vec<u8>> {
        if name.is_empty() { self.record.clone() } else { self.files.get(name).cloned() }
    }

    fn put_file(&mut self, name: &str, mut bytes: Vec<u8>) {
        bytes.truncate(self.max_saved_len);
        if name.is_empty() {
            self.record = Some(bytes)
        } else {
            _ = self.files.insert(name.to_owned(), bytes)
        }
    }
}

impl MemoryStore {
    /// Simulates a power failure for persistent maps and sessions. After `writes` more writes, the next write is
    /// interrupted, and all later writes fail. `None` restores the power.
    pub fn lose_power_after(&self, writes: Option<u64>) {
        lock(&self.0).power = writes.map_or(Power::On, Power::FailsAfter);
    }

    /// Returns whether the [power failure](Self::lose_power_after) has occurred.
    #[must_use]
    pub fn has_lost_power(&self) -> bool {
        lock(&self.0).power == Power::Off
    }

    /// Returns how many bytes persistent maps and sessions have written in total.
    #[must_use]
    pub fn saved_bytes(&self) -> u64 {
        lock(&self.0).saved_bytes
    }

    /// Returns the names and contents of the store's files other than its [record](Self::record), such as journals.
    #[must_use]
    pub fn files(&self) -> Vec<(String, Vec<u8>)> {
        lock(&self.0).files.clone().into_iter().collect()
    }

    pub(crate) async fn load_map(&self, name: &str) -> io::Result<(Option<Vec<u8>>, Option<Vec<u8>>)> {
        self.pass().await?;
        let inner = lock(&self.0);
        Ok((inner.file(name), inner.file(&[name, JOURNAL_SUFFIX].concat())))
    }

    pub(crate) async fn save_file(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.write(bytes.len(), |inner| inner.put_file(name, bytes.to_vec()), |_| {}).await
    }

    pub(crate) async fn save_next_base(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.save_file(&[name, NEXT_BASE_SUFFIX].concat(), bytes).await
    }

    pub(crate) async fn change_map(&self, name: &str, change: FileChange) -> io::Result<()> {
        let journal = [name, JOURNAL_SUFFIX].concat();
        match change {
            FileChange::ReplaceJournal(bytes) => self.save_file(&journal, &bytes).await,
            FileChange::Append(record) => {
                let append = |inner: &mut Inner, len| {
                    inner.files.entry(journal.clone()).or_default().extend(&record[..len])
                };
                let len = record.len();
                self.write(len, |inner| append(inner, len), |inner| append(inner, len / 2)).await
            }
            FileChange::RemoveJournal => {
                self.write(0, |inner| _ = inner.files.remove(&journal), |_| {}).await
            }
            FileChange::SwitchBase => {
                let switch = |inner: &mut Inner| {
                    let next = inner.files.remove(&[name, NEXT_BASE_SUFFIX].concat());
                    inner.put_file(name, next.unwrap_or_default());
                };
                self.write(0, switch, |_| {}).await
            }
        }
    }

    /// Performs a write of `len` bytes with `complete`, or with `interrupt` if the power fails during that write.
    async fn write(
        &self,
        len: usize,
        complete: impl FnOnce(&mut Inner),
        interrupt: impl FnOnce(&mut Inner),
    ) -> io::Result<()> {
        lock(&self.0).saves += 1;
        self.pass().await?;
        let inner = &mut *lock(&self.0);
        match inner.power {
            Power::On => {}
            Power::FailsAfter(0) => {
                interrupt(inner);
                inner.power = Power::Off;
            }
            Power::FailsAfter(writes) => inner.power = Power::FailsAfter(writes - 1),
            Power::Off => {}
        }
        if inner.power == Power::Off {
            return Err(io::Error::other("the power has failed"));
        }
        inner.saved_bytes += len as u64;
        complete(inner);
        Ok(())
    }
}
