//! The file of a voter, as a database of redb.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::Path;

use redb::{Database, DatabaseError, StorageError};

/// The size of redb's cache, in bytes. The log is read from memory, so only writes use it.
const CACHE: usize = 8 << 20;

/// The settings of a voter's database.
pub(super) fn builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE);
    builder
}

/// Opens and locks the file, which is created if it is missing. The error continues a sentence about it.
pub(super) fn open(path: &Path) -> Result<Database, String> {
    if !path.try_exists().map_err(|error| format!("cannot be opened: {error}"))? {
        create(path).map_err(|error| format!("cannot be created: {error}"))?;
    }
    let checked = builder().open(path).and_then(|mut database| {
        // Otherwise checksums are only looked at after a crash.
        database.check_integrity()?;
        Ok(database)
    });
    checked.map_err(|error| match error {
        DatabaseError::DatabaseAlreadyOpen => "is in use by another voter".to_owned(),
        DatabaseError::Storage(StorageError::Io(error)) if error.kind() != io::ErrorKind::InvalidData => {
            format!("cannot be opened: {error}")
        }
        error => format!("is damaged, or is no file of a voter: {error}"),
    })
}

/// Creates an empty database. It gets its name once it is whole, so that a power cut leaves no half of one.
fn create(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let folders: Vec<_> = path.ancestors().skip(1).collect();
    let missing = folders.iter().take_while(|folder| !folder.exists()).count();
    fs::create_dir_all(folders.first().ok_or(io::ErrorKind::InvalidInput)?)?;
    let mut new = path.clone().into_os_string();
    new.push(".new");
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    drop(builder().create_file(options.open(&new)?).map_err(io::Error::other)?);
    fs::rename(&new, &path)?;
    // Windows cannot open a folder.
    if cfg!(unix) {
        for folder in folders.iter().take(missing + 1) {
            File::open(folder)?.sync_all()?;
        }
    }
    Ok(())
}
