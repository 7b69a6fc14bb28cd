//! Blocking access to the files of a persistent shared map, under an exclusive file lock.
//!
//! | file | content |
//! |---|---|
//! | `<path>` | the base |
//! | `<path>.journal` | the journal |
//! | `<path>.base.new` | the next base, while a compaction writes it |
//! | `<path>.lock` | nothing; the file is only locked |

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::file::not_a_file_error;
use super::replace::{RealDisk, explain_missing_directory, owner_only, remove, rename, sibling};
use super::{FileStore, Store};

#[cfg(test)]
mod tests;

/// Maximum size of a base or a journal, in bytes.
const MAX_LEN: usize = 1 << 30;

/// How many times the node tries to lock a file that is already locked. The node retries because the process
/// or map that holds the lock may still be shutting down. The attempts last two seconds in total.
const LOCK_RETRIES: u32 = 100;
const LOCK_BACKOFF: Duration = Duration::from_millis(20);

pub(super) const JOURNAL_SUFFIX: &str = ".journal";
pub(super) const NEXT_BASE_SUFFIX: &str = ".base.new";

/// A change to the files of a map with a journal. Each change except `Append` is atomic.
pub(crate) enum FileChange {
    ReplaceJournal(Vec<u8>),
    Append(Vec<u8>),
    RemoveJournal,
    /// Replaces the base with the prepared next base.
    SwitchBase,
}

/// A [`FileStore`] that holds up to 1 GiB and takes an exclusive lock on its file.
///
/// The first `load` locks `<path>.lock`, and the lock is held until the store is dropped. `save` fails unless
/// the last `load` succeeded. This prevents the store from overwriting a file that it could not read.
pub(super) struct LockedFile {
    path: PathBuf,
    pub(super) max_len: usize,
    /// `None` until the lock has been acquired.
    locked: Option<LockedBase>,
    is_loaded: bool,
}

struct LockedBase {
    /// Holds the lock for as long as it is open.
    ///
    /// The lock file is never deleted. If it were deleted, two processes could each lock a different file
    /// with the same name.
    _lock_file: File,
    base: FileStore,
}

impl LockedFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, max_len: MAX_LEN, locked: None, is_loaded: false }
    }

    /// Takes the lock, unless it is already held, and returns the base.
    fn lock_base(&mut self) -> io::Result<FileStore> {
        if let Some(locked) = &self.locked {
            return Ok(locked.base.clone());
        }

        let path = resolve(&self.path)?;
        let lock_file = lock(&path)?;
        let base = FileStore::new(path);
        self.locked = Some(LockedBase { _lock_file: lock_file, base: base.clone() });
        Ok(base)
    }

    /// Returns the base, or an error unless the last `load` succeeded.
    fn loaded_base(&self) -> io::Result<&FileStore> {
        match &self.locked {
            Some(locked) if self.is_loaded => Ok(&locked.base),
            _ => Err(io::Error::other("refusing to replace a file that has not been read")),
        }
    }

    fn read(&self, file: &FileStore) -> io::Result<Option<Vec<u8>>> {
        // Check the size first, to avoid reading a gigabyte of a file that is then refused.
        if let Ok(metadata) = fs::metadata(file.path()) {
            check_len(metadata.len(), self.max_len)?;
        }

        let Some(record) = file.read(self.max_len)? else { return Ok(None) };
        check_len(record.len() as u64, self.max_len)?;
        Ok(Some(record))
    }

    /// Reads the journal, and removes what an interrupted compaction has left.
    pub(super) fn load_journal(&self) -> io::Result<Option<Vec<u8>>> {
        let next_base = self.next_base_path()?;
        // A failure is ignored, because the first save reports a directory that is not writable.
        let _ = remove(&mut RealDisk, &next_base);

        let journal = self.loaded_base()?.with_suffix(JOURNAL_SUFFIX);
        self.read(&journal)
    }

    pub(super) fn next_base_path(&self) -> io::Result<PathBuf> {
        let base = self.loaded_base()?;
        sibling(base.path(), NEXT_BASE_SUFFIX)
    }

    pub(super) fn change(&self, change: &FileChange) -> io::Result<()> {
        let base = self.loaded_base()?;
        let mut journal = base.with_suffix(JOURNAL_SUFFIX);
        match change {
            FileChange::ReplaceJournal(bytes) => journal.save(bytes),
            FileChange::Append(record) => self.append(journal.path(), record),
            FileChange::RemoveJournal => remove(&mut RealDisk, journal.path()),
            FileChange::SwitchBase => rename(&mut RealDisk, &self.next_base_path()?, base.path()),
        }
    }

    fn append(&self, journal: &Path, record: &[u8]) -> io::Result<()> {
        // Opening the file each time detects that it was removed.
        let mut file = File::options().append(true).open(journal)?;
        let new_len = file.metadata()?.len() + record.len() as u64;
        check_len(new_len, self.max_len)?;

        file.write_all(record)?;
        file.sync_data()
    }
}

impl Store for LockedFile {
    fn load(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.is_loaded = false;
        let base = self.lock_base()?;
        let record = self.read(&base)?;
        self.is_loaded = true;
        Ok(record)
    }

    fn save(&mut self, record: &[u8]) -> io::Result<()> {
        check_len(record.len() as u64, self.max_len)?;
        let mut base = self.loaded_base()?.clone();
        base.save(record)
    }

    fn place(&self) -> String {
        self.path.display().to_string()
    }
}

/// Fails if a file of `len` bytes would exceed the limit.
pub(super) fn check_len(len: u64, max: usize) -> io::Result<()> {
    if len <= max as u64 {
        return Ok(());
    }
    let message = format!("too large for a shared map file: {len} bytes (max {max})");
    Err(io::Error::new(ErrorKind::FileTooLarge, message))
}

/// Returns the absolute path of the file, following a symbolic link if there is one. As a result, all paths
/// to the file share one lock. Also, saving replaces the link's target instead of the link itself.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    if !path.is_symlink() {
        // The application may change its working directory later.
        return std::path::absolute(path);
    }
    fs::canonicalize(path)
        .map_err(|error| io::Error::new(error.kind(), format!("cannot follow the symbolic link: {error}")))
}

/// Opens and locks the lock file of the map at `path`.
fn lock(path: &Path) -> io::Result<File> {
    if let Ok(metadata) = fs::metadata(path) {
        if metadata.is_dir() {
            return Err(io::Error::new(ErrorKind::IsADirectory, "it is a directory"));
        }
        if !metadata.is_file() {
            return Err(not_a_file_error());
        }
    }

    let lock_path = sibling(path, ".lock")?;
    let cannot_lock = |error: io::Error| match error.kind() {
        ErrorKind::NotFound => explain_missing_directory(error),
        kind => io::Error::new(kind, format!("cannot lock {}: {error}", lock_path.display())),
    };
    let file = owner_only().read(true).create(true).truncate(false).open(&lock_path).map_err(cannot_lock)?;

    for _ in 0..LOCK_RETRIES {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_BACKOFF),
            Err(TryLockError::Error(error)) => return Err(cannot_lock(error)),
        }
    }
    let message = "the file is in use by another process or map; give each map of each node its own path";
    Err(io::Error::new(ErrorKind::ResourceBusy, message))
}
