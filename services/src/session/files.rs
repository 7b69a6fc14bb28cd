//! Where a store saves its shared maps and sets, so that they survive a restart. Each has a file of its own.

use std::fmt;
use std::fs::DirBuilder;
use std::path::{Path, PathBuf};

use actix_memberlist::internal::with_journal_from;
use actix_memberlist::{MapOptions, ShareError};

/// The size from which a file has a journal, in bytes. It keeps the writes of a login within a few disk blocks.
const JOURNAL_FROM: usize = 2048;

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Place {
    Nowhere,
    Directory(PathBuf),
    /// Options that name a store in memory.
    #[cfg(feature = "testing")]
    Memory(MapOptions),
}

/// A store in memory would print its files, which have the sessions and the cookie key.
impl fmt::Debug for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nowhere => f.write_str("Nowhere"),
            Self::Directory(dir) => dir.fmt(f),
            #[cfg(feature = "testing")]
            Self::Memory(_) => f.write_str("Memory"),
        }
    }
}

/// The files of one store.
pub(super) struct Files<'o> {
    place: &'o Place,
    store_name: &'o str,
}

impl<'o> Files<'o> {
    /// Creates the directory, if there is one.
    pub(super) fn prepare(place: &'o Place, store_name: &'o str) -> Result<Self, ShareError> {
        if let Place::Directory(dir) = place {
            create_private_directory(dir)?;
        }
        Ok(Self { place, store_name })
    }

    /// Returns the options that save one of the store's shared values in the file `NAME.extension`.
    pub(super) fn map_options(&self, extension: &'static str) -> MapOptions {
        let options = match self.place {
            Place::Nowhere => return MapOptions::new().without_readiness_check(),
            Place::Directory(dir) => {
                let file_name = format!("{}.{extension}", escape(self.store_name));
                MapOptions::new().persist(dir.join(file_name))
            }
            #[cfg(feature = "testing")]
            Place::Memory(options) => {
                actix_memberlist::internal::with_memory_file(options.clone(), extension)
            }
        };
        with_journal_from(options, JOURNAL_FROM).without_readiness_check()
    }
}

/// Creates a directory and its parents. On Unix, only their owner can access them.
fn create_private_directory(dir: &Path) -> Result<(), ShareError> {
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);

    builder.recursive(true).create(dir).map_err(|error| ShareError::File {
        path: dir.display().to_string(),
        why: format!("cannot create the directory: {error}"),
    })
}

/// Percent-encodes a name, so that it is one component of a path, also on a file system that ignores case.
fn escape(name: &str) -> String {
    let escape_byte = |byte: u8| match byte {
        b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    name.bytes().map(escape_byte).collect()
}
