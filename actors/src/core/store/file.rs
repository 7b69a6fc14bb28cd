//! The store in a file.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::{fs, io};

use memberlist_protocol::snapshot::MAX_RECORD;

use super::Store;

/// A store in a file of at most 256 KiB, which only its owner may read. A record is written to `name.new`, flushed to the disk
/// and then renamed, so that a crash leaves the old one or the new one. A symbolic link is replaced by the file; a directory, a
/// device, a pipe or a socket is left as it is, and nothing is stored. Two nodes must not share one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileStore(PathBuf);

impl FileStore {
    /// A store in this file. Its directory must exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    #[cfg(unix)]
    fn directory(&self) -> &Path {
        self.0.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
    }

    /// The path of the temporary file. It is always the same, so that crashes leave at most one.
    fn beside(&self) -> io::Result<PathBuf> {
        self.0.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.with_suffix(".new").0)
    }

    /// The store in the file beside this one whose name is longer by `suffix`.
    pub(crate) fn with_suffix(&self, suffix: &str) -> Self {
        let mut path: OsString = self.0.clone().into();
        path.push(suffix);
        Self(path.into())
    }

    /// True if others than its owner may read it.
    pub(crate) fn is_open(&self) -> bool {
        #[cfg(unix)]
        return fs::metadata(&self.0)
            .is_ok_and(|data| std::os::unix::fs::PermissionsExt::mode(&data.permissions()) & 0o077 != 0);
        #[cfg(not(unix))]
        false
    }

    fn write(&self, beside: &Path, record: &[u8]) -> io::Result<()> {
        let mut options = OpenOptions::new();
        // An existing one might be a link to another file.
        options.write(true).create_new(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let mut file = options.open(beside).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => io::Error::new(error.kind(), "its directory does not exist"),
            _ => error,
        })?;
        file.write_all(record)?;
        file.sync_all()?;
        fs::rename(beside, &self.0)?;
        // The new name has to be flushed as well. Other systems cannot open directories.
        #[cfg(unix)]
        if let Err(error) = File::open(self.directory()).and_then(|directory| directory.sync_all())
            // The directory may be unreadable, or its file system may not support this: the record is written all the same.
            && !matches!(
                error.kind(),
                io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported
            )
        {
            return Err(error);
        }
        Ok(())
    }
}

/// The error for a directory, a device, a pipe or a socket.
fn no_file() -> io::Error {
    io::Error::new(io::ErrorKind::IsADirectory, "not a regular file")
}

impl Store for FileStore {
    fn load(&mut self) -> io::Result<Option<Vec<u8>>> {
        let (file, len) = match fs::metadata(&self.0) {
            // Opening a pipe would wait for its writer.
            Ok(data) if !data.is_file() => return Err(no_file()),
            Ok(data) => (File::open(&self.0)?, data.len()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        // Large enough from the start: the record may be a key, and a reallocation would leave a copy in memory.
        let mut record = Vec::with_capacity(len.min(MAX_RECORD as u64) as usize + 1);
        // One byte more shows that it is too long to be a record.
        file.take(MAX_RECORD as u64 + 1).read_to_end(&mut record)?;
        Ok(Some(record))
    }

    fn save(&mut self, record: &[u8]) -> io::Result<()> {
        // Replacing a device or a socket would remove it for the whole host.
        let there = fs::symlink_metadata(&self.0).map(|data| data.file_type());
        if there.is_ok_and(|kind| !kind.is_file() && !kind.is_symlink()) {
            return Err(no_file());
        }
        let beside = self.beside()?;
        match fs::remove_file(&beside) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let written = self.write(&beside, record);
        if written.is_err() {
            // This frees the space on a full disk.
            let _ = fs::remove_file(&beside);
        }
        written
    }

    fn place(&self) -> String {
        self.0.display().to_string()
    }
}
