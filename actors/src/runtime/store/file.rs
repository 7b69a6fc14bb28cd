//! The file-backed store.

use std::ffi::OsString;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::{fs, io};

use memberlist_protocol::snapshot::MAX_RECORD;

use super::Store;
use super::replace::{RealDisk, replace};

/// A [`Store`] that is backed by a file. The file holds at most 256 KiB, and only its owner can read it.
///
/// The store writes each record to `<name>.new`, flushes that file to disk, and then renames it. A crash
/// therefore leaves either the old or the new record. If the path is a symbolic link, the file replaces the
/// link. If the path is a directory, device, pipe or socket, it is left untouched and nothing is stored.
///
/// Two nodes must not use the same file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileStore(PathBuf);

impl FileStore {
    /// Creates a store for the file at `path`. The parent directory must exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Returns a store whose path is this store's path with `suffix` appended.
    pub(crate) fn with_suffix(&self, suffix: &str) -> Self {
        let mut path = OsString::from(self.path());
        path.push(suffix);
        Self(path.into())
    }

    /// Returns whether users other than the owner have access to the file.
    pub(crate) fn is_accessible_to_others(&self) -> bool {
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt;

            const GROUP_AND_OTHERS: u32 = 0o077;
            fs::metadata(self.path())
                .is_ok_and(|metadata| metadata.permissions().mode() & GROUP_AND_OTHERS != 0)
        }
        #[cfg(not(unix))]
        false
    }

    /// Reads at most `max_len + 1` bytes of the file. A result longer than `max_len` shows that the file exceeds
    /// the limit. Returns `None` if the file does not exist.
    pub(super) fn read(&self, max_len: usize) -> io::Result<Option<Vec<u8>>> {
        let metadata = match fs::metadata(self.path()) {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        // Opening a pipe would block until a writer connects.
        if !metadata.is_file() {
            return Err(not_a_file_error());
        }
        let file = File::open(self.path())?;

        // Allocate the full size up front. The record may contain keys, and a reallocation would leave a copy
        // in memory.
        let expected_len = metadata.len().min(max_len as u64) as usize;
        let mut record = Vec::with_capacity(expected_len + 1);
        file.take(max_len as u64 + 1).read_to_end(&mut record)?;
        Ok(Some(record))
    }
}

/// Returns the error for a path that is a directory, device, pipe or socket.
pub(super) fn not_a_file_error() -> io::Error {
    io::Error::new(io::ErrorKind::IsADirectory, "not a regular file")
}

impl Store for FileStore {
    fn load(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.read(MAX_RECORD)
    }

    fn save(&mut self, record: &[u8]) -> io::Result<()> {
        // Replacing a device or a socket would remove it for the whole host.
        if let Ok(existing) = fs::symlink_metadata(self.path())
            && !existing.is_file()
            && !existing.is_symlink()
        {
            return Err(not_a_file_error());
        }
        replace(&mut RealDisk, self.path(), record)
    }

    fn place(&self) -> String {
        self.path().display().to_string()
    }
}
