//! The files of a persistent shared map.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::file::no_file;
use super::replace::{RealDisk, explain_missing_directory, owner_only, remove, rename, sibling};
use super::{FileStore, Store};

#[cfg(test)]
mod tests;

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
    max_len: usize,
    /// The open lock file, paired with the store for the data file. `None` until the lock has been acquired.
    ///
    /// The lock file is never deleted. If it were deleted, two processes could each lock a different file
    /// with the same name.
    locked: Option<(File, FileStore)>,
    is_loaded: bool,
}

impl LockedFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, max_len: MAX_LEN, locked: None, is_loaded: false }
    }

    pub(super) fn len_check(&self) -> impl Fn(u64) -> io::Result<()> + use<> {
        let max = self.max_len;
        move |len| {
            if len <= max as u64 {
                return Ok(());
            }
            let message = format!("too large for a shared map file: {len} bytes (max {max})");
            Err(io::Error::new(ErrorKind::FileTooLarge, message))
        }
    }

    fn loaded(&self) -> io::Result<&FileStore> {
        let file = self.locked.as_ref().filter(|_| self.is_loaded).map(|(_, file)| file);
        file.ok_or_else(|| io::Error::other("refusing to replace a file that has not been read"))
    }

    fn read(&self, file: &FileStore) -> io::Result<Option<Vec<u8>>> {
        // Check the size first, to avoid reading a gigabyte of a file that is then refused.
        self.len_check()(fs::metadata(file.path()).map_or(0, |data| data.len()))?;
        let record = file.read(self.max_len)?;
        self.len_check()(record.as_ref().map_or(0, |record| record.len() as u64))?;
        Ok(record)
    }

    /// Reads the journal, and removes what an interrupted compaction has left.
    pub(super) fn load_journal(&self) -> io::Result<Option<Vec<u8>>> {
        // The first save reports a directory that is not writable.
        let _ = remove(&mut RealDisk, &self.next_base()?);
        self.read(&self.loaded()?.with_suffix(JOURNAL_SUFFIX))
    }

    pub(super) fn next_base(&self) -> io::Result<PathBuf> {
        sibling(self.loaded()?.path(), NEXT_BASE_SUFFIX)
    }

    pub(super) fn change(&self, change: &FileChange) -> io::Result<()> {
        let mut journal = self.loaded()?.with_suffix(JOURNAL_SUFFIX);
        match change {
            FileChange::ReplaceJournal(bytes) => journal.save(bytes),
            FileChange::Append(record) => {
                // Opening the file each time detects that it was removed.
                let mut file = File::options().append(true).open(journal.path())?;
                self.len_check()(file.metadata()?.len() + record.len() as u64)?;
                file.write_all(record)?;
                file.sync_data()
            }
            FileChange::RemoveJournal => remove(&mut RealDisk, journal.path()),
            FileChange::SwitchBase => rename(&mut RealDisk, &self.next_base()?, self.loaded()?.path()),
        }
    }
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

fn lock(path: &Path) -> io::Result<File> {
    match fs::metadata(path) {
        Ok(data) if data.is_dir() => {
            return Err(io::Error::new(ErrorKind::IsADirectory, "it is a directory"));
        }
        Ok(data) if !data.is_file() => return Err(no_file()),
        _ => {}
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

impl Store for LockedFile {
    fn load(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.is_loaded = false;
        let file = match &self.locked {
            Some((_, file)) => file.clone(),
            None => {
                let path = resolve(&self.path)?;
                self.locked.insert((lock(&path)?, FileStore::new(path))).1.clone()
            }
        };
        let record = self.read(&file)?;
        self.is_loaded = true;
        Ok(record)
    }

    fn save(&mut self, record: &[u8]) -> io::Result<()> {
        self.len_check()(record.len() as u64)?;
        self.loaded()?.clone().save(record)
    }

    fn place(&self) -> String {
        self.path.display().to_string()
    }
}
