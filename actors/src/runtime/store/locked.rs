//! The file of a persistent shared map.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::file::no_file;
use super::replace::{explain_missing_directory, owner_only, sibling};
use super::{FileStore, Store};

#[cfg(test)]
mod tests;

const MAX_LEN: usize = 1 << 30;

/// How many times the node tries to lock a file that is already locked. The node retries because the process
/// or map that holds the lock may still be shutting down. The attempts last two seconds in total.
const LOCK_RETRIES: u32 = 100;
const LOCK_BACKOFF: Duration = Duration::from_millis(20);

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

    fn check_len(&self, len: u64) -> io::Result<()> {
        if len <= self.max_len as u64 {
            return Ok(());
        }
        let message = format!("too large for a shared map file: {len} bytes (max {})", self.max_len);
        Err(io::Error::new(ErrorKind::FileTooLarge, message))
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
        // Check the size first, to avoid reading a gigabyte of a file that is then refused.
        self.check_len(fs::metadata(&self.path).map_or(0, |data| data.len()))?;
        let record = file.read(self.max_len)?;
        self.check_len(record.as_ref().map_or(0, |record| record.len() as u64))?;
        self.is_loaded = true;
        Ok(record)
    }

    fn save(&mut self, record: &[u8]) -> io::Result<()> {
        self.check_len(record.len() as u64)?;
        match &mut self.locked {
            Some((_, file)) if self.is_loaded => file.save(record),
            _ => Err(io::Error::other("refusing to replace a file that has not been read")),
        }
    }

    fn place(&self) -> String {
        self.path.display().to_string()
    }
}
