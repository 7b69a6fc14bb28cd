//! Asynchronous access to the files of a persistent map.
//!
//! The *base* is a file with a complete copy of the map, and the *journal* is a file with the changes since that copy.

use std::io;
use std::path::{Path, PathBuf};

use memberlist_protocol::sync::map_file::{MapFile, journal};

use super::Store;
use super::locked::{FileChange, LockedFile, check_len};
use super::replace::{RealDisk, create};
use crate::runtime::ThreadError;
use crate::runtime::user_thread::{UserThread, on_own_thread};

const THREAD_NAME: &str = "shared map file";

pub(crate) struct MapStore {
    /// The name that identifies the store in log messages.
    place: String,
    access: Access,
}

enum Access {
    Thread(UserThread<LockedFile>),
    /// A store, and the name of the map's base in it.
    #[cfg(feature = "testing")]
    Memory(super::MemoryStore, &'static str),
}

/// The checksum and the size of a base that has been written.
#[derive(Clone, Copy, Default)]
pub(crate) struct Base {
    pub(crate) checksum: u32,
    pub(crate) len: usize,
}

impl Base {
    fn of(bytes: &[u8]) -> Self {
        Self { checksum: journal::checksum_of(bytes), len: bytes.len() }
    }
}

impl MapStore {
    /// Starts the store's thread, without performing I/O. The first `load` locks the files, and waits up to two
    /// seconds if they are already locked. Nothing can be written until a `load` has succeeded.
    pub(crate) fn on_disk(path: PathBuf) -> io::Result<Self> {
        let file = LockedFile::new(path);
        let place = file.place();
        let thread = UserThread::start(THREAD_NAME, file)?;
        Ok(Self { place, access: Access::Thread(thread) })
    }

    #[cfg(feature = "testing")]
    pub(crate) fn in_memory(store: super::MemoryStore, name: &'static str) -> Self {
        Self { place: "memory".to_owned(), access: Access::Memory(store, name) }
    }

    pub(crate) fn place(&self) -> &str {
        &self.place
    }

    /// Passes the base and the journal to `decode`, which runs on the store's thread.
    pub(crate) async fn load<R: Send + 'static>(
        &self,
        decode: fn(Option<Vec<u8>>, Option<Vec<u8>>) -> R,
    ) -> Result<R, ThreadError> {
        match &self.access {
            Access::Thread(thread) => {
                let load = thread.run(move |file, _| {
                    let base = file.load()?;
                    let journal = file.load_journal()?;
                    Ok(decode(base, journal))
                });
                load.await
            }
            #[cfg(feature = "testing")]
            Access::Memory(store, name) => {
                let (base, journal) = store.load_map(name).await?;
                Ok(decode(base, journal))
            }
        }
    }

    /// Replaces the base atomically. Dropping the future does not cancel the write.
    pub(crate) async fn replace_base(&self, contents: MapFile) -> Result<Base, ThreadError> {
        match &self.access {
            Access::Thread(thread) => {
                let save = thread.run(move |file, _| {
                    let bytes = contents.to_bytes();
                    file.save(&bytes)?;
                    Ok(Base::of(&bytes))
                });
                save.await
            }
            #[cfg(feature = "testing")]
            Access::Memory(store, name) => {
                let bytes = contents.to_bytes();
                store.save_file(name, &bytes).await?;
                Ok(Base::of(&bytes))
            }
        }
    }

    /// Writes the next base beside the current base, for [`FileChange::SwitchBase`]. This uses a thread of its
    /// own, so that the journal can grow in the meantime.
    pub(crate) async fn prepare_base(&self, contents: MapFile) -> Result<Base, ThreadError> {
        match &self.access {
            Access::Thread(thread) => {
                let (path, max_len) =
                    thread.run(|file, _| Ok((file.next_base_path()?, file.max_len))).await?;
                let write = move || write_next_base(&path, &contents, max_len);
                let written = on_own_thread(THREAD_NAME, write).await?;
                Ok(written?)
            }
            #[cfg(feature = "testing")]
            Access::Memory(store, name) => {
                let bytes = contents.to_bytes();
                store.save_next_base(name, &bytes).await?;
                Ok(Base::of(&bytes))
            }
        }
    }

    /// Performs a change, and waits until it is durable.
    pub(crate) async fn change(&self, change: FileChange) -> Result<(), ThreadError> {
        match &self.access {
            Access::Thread(thread) => thread.run(move |file, _| Ok(file.change(&change)?)).await,
            #[cfg(feature = "testing")]
            Access::Memory(store, name) => Ok(store.change_map(name, change).await?),
        }
    }
}

fn write_next_base(path: &Path, contents: &MapFile, max_len: usize) -> io::Result<Base> {
    let bytes = contents.to_bytes();
    check_len(bytes.len() as u64, max_len)?;
    create(&mut RealDisk, path, &bytes)?;
    Ok(Base::of(&bytes))
}
