//! Atomic, durable replacement of a file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

#[cfg(test)]
mod tests;

/// The file system operations that [`replace`] needs. Tests implement this trait with a simulated disk that
/// can lose power.
pub(super) trait Disk {
    type File: Write;

    fn remove(&mut self, path: &Path) -> io::Result<()>;

    /// Creates a file that only its owner can read. Fails if the path exists.
    fn create_new(&mut self, path: &Path) -> io::Result<Self::File>;

    fn sync_file(&mut self, file: &Self::File) -> io::Result<()>;

    fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()>;

    fn sync_directory(&mut self, path: &Path) -> io::Result<()>;
}

pub(super) struct RealDisk;

impl Disk for RealDisk {
    type File = File;

    fn remove(&mut self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn create_new(&mut self, path: &Path) -> io::Result<File> {
        owner_only().create_new(true).open(path)
    }

    fn sync_file(&mut self, file: &File) -> io::Result<()> {
        file.sync_all()
    }

    fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn sync_directory(&mut self, path: &Path) -> io::Result<()> {
        // Only Unix can open a directory.
        if cfg!(unix) { File::open(path)?.sync_all() } else { Ok(()) }
    }
}

/// Returns options that open a file for writing, and give a new file the mode 0600.
pub(super) fn owner_only() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

/// Returns `path` with `suffix` appended to the file name.
pub(super) fn sibling(path: &Path, suffix: &str) -> io::Result<PathBuf> {
    if path.file_name().is_none() {
        return Err(ErrorKind::InvalidInput.into());
    }

    let mut sibling = path.as_os_str().to_owned();
    sibling.push(suffix);
    Ok(sibling.into())
}

/// Improves the message of an error that occurred while creating a file. For a `NotFound` error, the new
/// message states that the parent directory is missing. Other errors are returned unchanged.
pub(super) fn explain_missing_directory(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::NotFound => io::Error::new(error.kind(), "its directory does not exist"),
        _ => error,
    }
}

/// Atomically replaces the contents of `path`. After a power failure, the file has either its complete old
/// contents or its complete new contents. Once this function has returned `Ok`, the new contents are durable.
pub(super) fn replace(disk: &mut impl Disk, path: &Path, record: &[u8]) -> io::Result<()> {
    // The name is always the same, so that crashes leave at most one temporary file.
    let temporary = sibling(path, ".new")?;
    create(disk, &temporary, record)?;
    rename(disk, &temporary, path)
}

/// Writes a durable temporary file, which replaces any earlier file at that path.
pub(super) fn create(disk: &mut impl Disk, temporary: &Path, record: &[u8]) -> io::Result<()> {
    // An existing file is not reused, because it might be a link to another file.
    remove(disk, temporary)?;

    let result = write_new_file(disk, temporary, record);
    if result.is_err() {
        // This frees the space on a full disk.
        let _ = disk.remove(temporary);
    }
    result
}

fn write_new_file(disk: &mut impl Disk, path: &Path, record: &[u8]) -> io::Result<()> {
    let mut file = disk.create_new(path).map_err(explain_missing_directory)?;
    file.write_all(record)?;
    disk.sync_file(&file)
}

/// Moves a temporary file to `path`, and makes that durable.
pub(super) fn rename(disk: &mut impl Disk, temporary: &Path, path: &Path) -> io::Result<()> {
    if let Err(error) = disk.rename(temporary, path) {
        let _ = disk.remove(temporary);
        return Err(error);
    }

    // A rename is durable only once its directory has been synced. The parent of a bare file name is the empty path.
    let directory = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    let Err(error) = disk.sync_directory(directory) else { return Ok(()) };
    match error.kind() {
        // The directory is unreadable, or its file system cannot sync directories. The record is written.
        ErrorKind::PermissionDenied | ErrorKind::InvalidInput | ErrorKind::Unsupported => Ok(()),
        _ => Err(error),
    }
}

/// Removes a file if it exists.
pub(super) fn remove(disk: &mut impl Disk, path: &Path) -> io::Result<()> {
    match disk.remove(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
