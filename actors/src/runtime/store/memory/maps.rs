//! The files of persistent maps in a [`MemoryStore`], and simulated power failures.
//!
//! As on disk, a map has a base and a journal. The files are identified by name. The file with the empty name is the
//! store's record.

use std::io;

use super::{MemoryStore, StoreState};
use crate::runtime::store::locked::{FileChange, JOURNAL_SUFFIX, NEXT_BASE_SUFFIX};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Power {
    On,
    /// The power fails during the write that follows this many writes.
    FailsAfter(u64),
    Off,
}

impl StoreState {
    fn file(&self, name: &str) -> Option<Vec<u8>> {
        if name.is_empty() { self.record.clone() } else { self.files.get(name).cloned() }
    }

    fn put_file(&mut self, name: &str, mut bytes: Vec<u8>) {
        bytes.truncate(self.max_saved_len);
        if name.is_empty() {
            self.record = Some(bytes);
        } else {
            self.files.insert(name.to_owned(), bytes);
        }
    }

    fn append(&mut self, name: &str, bytes: &[u8]) {
        self.files.entry(name.to_owned()).or_default().extend(bytes);
    }

    fn remove_file(&mut self, name: &str) {
        self.files.remove(name);
    }

    /// Replaces the base called `name` with its prepared next base.
    fn switch_base(&mut self, name: &str) {
        let next_base = self.files.remove(&next_base_name(name));
        self.put_file(name, next_base.unwrap_or_default());
    }
}

fn journal_name(base_name: &str) -> String {
    [base_name, JOURNAL_SUFFIX].concat()
}

fn next_base_name(base_name: &str) -> String {
    [base_name, NEXT_BASE_SUFFIX].concat()
}

impl MemoryStore {
    /// Simulates a power failure for persistent maps and sessions. After `writes` more writes, the next write is
    /// interrupted, and all later writes fail. `None` restores the power.
    pub fn lose_power_after(&self, writes: Option<u64>) {
        self.state().power = writes.map_or(Power::On, Power::FailsAfter);
    }

    /// Returns whether the [power failure](Self::lose_power_after) has occurred.
    #[must_use]
    pub fn has_lost_power(&self) -> bool {
        self.state().power == Power::Off
    }

    /// Returns how many bytes persistent maps and sessions have written in total.
    #[must_use]
    pub fn saved_bytes(&self) -> u64 {
        self.state().saved_bytes
    }

    /// Returns the names and contents of the store's files other than its [record](Self::record), such as journals.
    #[must_use]
    pub fn files(&self) -> Vec<(String, Vec<u8>)> {
        self.state().files.clone().into_iter().collect()
    }

    /// Returns the base and the journal of a map.
    pub(crate) async fn load_map(&self, name: &str) -> io::Result<(Option<Vec<u8>>, Option<Vec<u8>>)> {
        self.inject_delay_and_error().await?;
        let state = self.state();
        let base = state.file(name);
        let journal = state.file(&journal_name(name));
        Ok((base, journal))
    }

    pub(crate) async fn save_file(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.write_atomically(bytes.len(), |state| state.put_file(name, bytes.to_vec())).await
    }

    pub(crate) async fn save_next_base(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.save_file(&next_base_name(name), bytes).await
    }

    pub(crate) async fn change_map(&self, name: &str, change: FileChange) -> io::Result<()> {
        let journal = journal_name(name);
        match change {
            FileChange::ReplaceJournal(bytes) => self.save_file(&journal, &bytes).await,
            FileChange::Append(record) => {
                let append_all = |state: &mut StoreState| state.append(&journal, &record);
                let append_half =
                    |state: &mut StoreState| state.append(&journal, &record[..record.len() / 2]);
                self.write(record.len(), append_all, append_half).await
            }
            FileChange::RemoveJournal => self.write_atomically(0, |state| state.remove_file(&journal)).await,
            FileChange::SwitchBase => self.write_atomically(0, |state| state.switch_base(name)).await,
        }
    }

    /// Performs a write of `len` bytes, which has no effect if the power fails during that write.
    async fn write_atomically(&self, len: usize, write: impl FnOnce(&mut StoreState)) -> io::Result<()> {
        self.write(len, write, |_| {}).await
    }

    /// Performs a write of `len` bytes with `write_fully`, or with `write_partly` if the power fails during that write.
    async fn write(
        &self,
        len: usize,
        write_fully: impl FnOnce(&mut StoreState),
        write_partly: impl FnOnce(&mut StoreState),
    ) -> io::Result<()> {
        self.state().save_attempts += 1;
        self.inject_delay_and_error().await?;

        let mut state = self.state();
        match state.power {
            Power::On | Power::Off => {}
            Power::FailsAfter(0) => {
                write_partly(&mut state);
                state.power = Power::Off;
            }
            Power::FailsAfter(writes) => state.power = Power::FailsAfter(writes - 1),
        }
        if state.power == Power::Off {
            return Err(io::Error::other("the power has failed"));
        }

        state.saved_bytes += len as u64;
        write_fully(&mut state);
        Ok(())
    }
}
