//! An in-memory disk that can lose power, fill up, stall, or ignore flushes.

use std::io;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use actix_memberlist_raft::internal::testing::redb::{BackendError, StorageBackend};
use rand::{Rng, RngExt};

/// The unit of atomic writes, in bytes, unless the disk tears sectors.
const SECTOR: usize = 512;

#[derive(Clone, Debug, Default)]
pub struct Disk {
    medium: Arc<Mutex<Medium>>,
    stall_ended: Arc<Condvar>,
}

/// A disk's only file, and the faults that a test has set.
#[derive(Clone, Debug, Default)]
pub struct Medium {
    /// The file as the application sees it.
    cache: Vec<u8>,
    /// The file as of the last flush.
    durable: Vec<u8>,
    /// The sectors written since the last flush.
    dirty: Vec<usize>,
    /// The lengths that the file has had since the last flush, except for the current length.
    lengths: Vec<usize>,
    /// The number of power cuts so far. Connections opened before the latest cut fail.
    cuts: u32,
    /// The number of writes and flushes after which the power fails.
    pub ops_until_power_cut: Option<u32>,
    /// Whether the power also fails just before the next flush that would persist a larger file length.
    pub cuts_power_during_growth: bool,
    pub is_full: bool,
    pub ignores_flushes: bool,
    /// Whether a power cut can persist only a part of a sector.
    pub tears_sectors: bool,
    /// The number of power cuts that lost the growth of the file.
    pub lost_lengths: u32,
    is_stalled: bool,
}

impl Disk {
    pub fn medium(&self) -> MutexGuard<'_, Medium> {
        self.medium.lock().unwrap()
    }

    pub fn connect(&self) -> Connection {
        Connection { disk: self.clone(), cuts: self.medium().cuts }
    }

    /// Returns an independent copy, like a backup.
    pub fn copy(&self) -> Self {
        let medium = self.medium().clone();
        Self { medium: Arc::new(Mutex::new(medium)), stall_ended: Arc::default() }
    }

    /// Blocks all flushes until the guard is dropped. Virtual time does not advance by itself while a flush is
    /// blocked.
    pub fn stall(&self) -> Stall {
        self.medium().is_stalled = true;
        Stall(self.clone())
    }

    /// Simulates a power cut. Each unflushed sector is randomly persisted or lost. So is each change of the
    /// file's length, independently of the sectors.
    pub fn cut_power(&self, rng: &mut impl Rng) {
        let mut medium = self.medium();
        let surviving_share =
            if medium.ignores_flushes { 0.0 } else { [0.0, 0.5, 0.95, 1.0][rng.random_range(0..4)] };
        medium.dirty.retain(|_| rng.random_bool(surviving_share));

        let mut len = medium.cache.len();
        if medium.ignores_flushes {
            len = medium.durable.len();
        } else if !medium.lengths.is_empty() && rng.random_bool(0.5) {
            len = medium.lengths[rng.random_range(0..medium.lengths.len())];
            if len < medium.cache.len() {
                medium.lost_lengths += 1;
            }
        }

        let tears = medium.tears_sectors;
        medium.persist(len, |sector| {
            // The torn part is short, so that it often separates the fields of one record.
            let from = rng.random_range(sector.clone());
            let to = sector.end.min(from + rng.random_range(1..128));
            if tears && rng.random_bool(0.5) { from..to } else { sector }
        });

        medium.cache = medium.durable.clone();
        medium.cuts += 1;
        medium.ops_until_power_cut = None;
        medium.cuts_power_during_growth = false;
    }
}

impl Medium {
    /// Persists the file length `len`, and the part of each dirty sector that `part` selects.
    fn persist(&mut self, len: usize, mut part: impl FnMut(Range<usize>) -> Range<usize>) {
        self.durable.resize(len, 0);
        self.lengths.clear();
        let end = len.min(self.cache.len());
        for start in std::mem::take(&mut self.dirty).into_iter().map(|sector| sector * SECTOR) {
            if start < end {
                let range = part(start..end.min(start + SECTOR));
                self.durable[range.clone()].copy_from_slice(&self.cache[range]);
            }
        }
    }
}

/// Keeps a disk stalled until it is dropped.
pub struct Stall(Disk);

impl Drop for Stall {
    fn drop(&mut self) {
        let Self(disk) = self;
        disk.medium().is_stalled = false;
        disk.stall_ended.notify_all();
    }
}

/// One process's handle to its disk.
#[derive(Debug)]
pub struct Connection {
    disk: Disk,
    cuts: u32,
}

impl Connection {
    fn medium(&self) -> io::Result<MutexGuard<'_, Medium>> {
        let medium = self.disk.medium();
        if medium.cuts == self.cuts && medium.ops_until_power_cut != Some(0) {
            Ok(medium)
        } else {
            Err(io::Error::other("no power"))
        }
    }

    /// Counts a write or a flush towards the next power cut. Fails if the disk is full.
    fn begin_change(&self) -> io::Result<MutexGuard<'_, Medium>> {
        let mut medium = self.medium()?;
        medium.ops_until_power_cut = medium.ops_until_power_cut.map(|left| left - 1);
        if medium.is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(medium) }
    }
}

impl StorageBackend for Connection {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.medium()?.cache.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let medium = self.medium()?;
        let bytes = medium.cache.get(offset as usize..offset as usize + out.len());
        out.copy_from_slice(bytes.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut medium = self.begin_change()?;
        let before = medium.cache.len();
        medium.lengths.push(before);
        medium.cache.resize(len as usize, 0);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let medium = self.begin_change()?;
        let mut medium = self.disk.stall_ended.wait_while(medium, |medium| medium.is_stalled).unwrap();

        if medium.cuts_power_during_growth && medium.cache.len() > medium.durable.len() {
            medium.ops_until_power_cut = Some(0);
            return Err(io::Error::other("no power").into());
        }
        if !medium.ignores_flushes {
            let len = medium.cache.len();
            medium.persist(len, |sector| sector);
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut medium = self.begin_change()?;
        let range = offset as usize..offset as usize + data.len();
        medium.dirty.extend(range.start / SECTOR..range.end.div_ceil(SECTOR));
        medium.cache[range].copy_from_slice(data);
        Ok(())
    }
}
