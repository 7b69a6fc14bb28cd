//! Opens a voter's file as a redb database.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::Path;

use redb::backends::FileBackend;
use redb::{Database, DatabaseError, StorageError};

/// The size of redb's cache, in bytes. The cache can be small because only writes use it; log reads are
/// served from memory.
const CACHE: usize = 8 << 20;

/// Returns a database builder with the voter's settings.
pub(super) fn builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE);
    builder
}

/// Opens and locks the voter's file, creating it if it is missing. On failure, the error string is worded to
/// follow the prefix "the voter's file".
pub(super) fn open(path: &Path) -> Result<Database, String> {
    if !path.try_exists().map_err(|error| format!("cannot be opened: {error}"))? {
        create(path).map_err(|error| format!("cannot be created: {error}"))?;
    }
    builder().open(path).and_then(verified).map_err(|error| match error {
        DatabaseError::DatabaseAlreadyOpen => "is in use by another voter".to_owned(),
        DatabaseError::Storage(StorageError::Io(error)) if error.kind() != io::ErrorKind::InvalidData => {
            format!("cannot be opened: {error}")
        }
        error => format!("is damaged or is not a voter file: {error}"),
    })
}

/// Verifies all checksums. redb does this by itself only after a crash.
pub(super) fn verified(mut database: Database) -> Result<Database, DatabaseError> {
    database.check_integrity()?;
    Ok(database)
}

/// Creates an empty database under a temporary name and then renames it, so that a power failure cannot leave
/// a partial file.
fn create(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    // The directories from the file's parent up to the root.
    let directories: Vec<_> = path.ancestors().skip(1).collect();
    let new_directories = directories.iter().take_while(|directory| !directory.exists()).count();
    let parent = directories.first().ok_or(io::ErrorKind::InvalidInput)?;
    fs::create_dir_all(parent)?;

    let mut temporary_path = path.clone().into_os_string();
    temporary_path.push(".new");
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);

    let backend = FileBackend::new(options.open(&temporary_path)?);
    let database = builder().create_with_backend(backend).map_err(io::Error::other)?;
    drop(database);
    fs::rename(&temporary_path, &path)?;

    // Flush each directory that has gained an entry: the new directories, and the first one that already existed.
    // Windows cannot open a directory.
    if cfg!(unix) {
        for directory in directories.iter().take(new_directories + 1) {
            File::open(directory)?.sync_all()?;
        }
    }
    Ok(())
}
