//! An in-memory disk that can lose power, fill up, or ignore flushes.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use actix_memberlist_raft::testing::redb::StorageBackend;
use rand::{Rng, RngExt};

/// The unit of atomic writes, in bytes.
const SECTOR: usize = 512;

#[derive(Clone, Debug, Default)]
pub struct Disk(Arc<Mutex<Medium>>);

#[derive(Debug, Default)]
pub struct Medium {
    /// The file as the application sees it. `durable` is the file as of the last flush.
    cache: Vec<u8>,
    durable: Vec<u8>,
    /// The sectors written since the last flush.
    dirty: Vec<usize>,
    /// The number of power cuts so far. Connections opened before the latest cut fail.
    cuts: u32,
    /// The number of writes and flushes after which the power fails.
    pub ops_until_power_cut: Option<u32>,
    pub is_full: bool,
    pub ignores_flushes: bool,
}

impl Disk {
    pub fn medium(&self) -> MutexGuard<'_, Medium> {
        self.0.lock().unwrap()
    }

    pub fn connect(&self) -> Connection {
        Connection { disk: self.clone(), cuts: self.medium().cuts }
    }

    /// Simulates a power cut. Each unflushed sector, and the file length, is randomly persisted or lost.
    pub fn cut_power(&self, rng: &mut impl Rng) {
        let mut medium = self.medium();
        let share = if medium.ignores_flushes { 0.0 } else { [0.0, 0.5, 0.95, 1.0][rng.random_range(0..4)] };
        medium.dirty.retain(|_| rng.random_bool(share));
        if !medium.dirty.is_empty() || rng.random_bool(share) {
            medium.flush();
        }
        medium.cache = medium.durable.clone();
        (medium.cuts, medium.ops_until_power_cut) = (medium.cuts + 1, None);
    }
}

impl Medium {
    fn flush(&mut self) {
        self.durable.resize(self.cache.len(), 0);
        for sector in std::mem::take(&mut self.dirty) {
            let range =
                (sector * SECTOR).min(self.cache.len())..((sector + 1) * SECTOR).min(self.cache.len());
            self.durable[range.clone()].copy_from_slice(&self.cache[range]);
        }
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

    fn to_change(&self) -> io::Result<MutexGuard<'_, Medium>> {
        let mut medium = self.medium()?;
        medium.ops_until_power_cut = medium.ops_until_power_cut.map(|left| left - 1);
        if medium.is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(medium) }
    }
}

impl StorageBackend for Connection {
    fn len(&self) -> io::Result<u64> {
        Ok(self.medium()?.cache.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let medium = self.medium()?;
        let bytes = medium.cache.get(offset as usize..offset as usize + out.len());
        out.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.to_change()?.cache.resize(len as usize, 0);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut medium = self.to_change()?;
        if !medium.ignores_flushes {
            medium.flush();
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let (mut medium, range) = (self.to_change()?, offset as usize..offset as usize + data.len());
        medium.dirty.extend(range.start / SECTOR..range.end.div_ceil(SECTOR));
        medium.cache[range].copy_from_slice(data);
        Ok(())
    }
}
