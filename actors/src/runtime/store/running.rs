//! Access to the store of a running node, on a dedicated thread.

use std::io;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio::time::timeout;

use super::{ConfiguredStore, Store};
use crate::runtime::ThreadError;
use crate::runtime::user_thread::UserThread;

pub(crate) struct RunningStore {
    /// The name that identifies the store in log messages.
    place: String,
    access: Access,
}

enum Access {
    Thread(UserThread<Box<dyn Store>>),
    #[cfg(feature = "testing")]
    Memory(super::MemoryStore),
}

impl RunningStore {
    /// Starts the store's thread, unless the store is in memory.
    pub(crate) fn start(configured: ConfiguredStore) -> io::Result<Self> {
        match configured {
            ConfiguredStore::Thread { thread_name, place, store } => {
                let thread = UserThread::start(thread_name, store)?;
                Ok(Self { place, access: Access::Thread(thread) })
            }
            #[cfg(feature = "testing")]
            ConfiguredStore::Memory(store) => {
                Ok(Self { place: "memory".to_owned(), access: Access::Memory(store) })
            }
        }
    }

    pub(crate) fn place(&self) -> &str {
        &self.place
    }

    /// Returns the wall-clock time, in seconds since the Unix epoch.
    pub(crate) fn wall(&self) -> u64 {
        match &self.access {
            Access::Thread(_) => {
                let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
                since_epoch.unwrap_or_default().as_secs()
            }
            #[cfg(feature = "testing")]
            Access::Memory(store) => store.wall(),
        }
    }

    pub(crate) async fn load(&self, time_limit: Duration) -> Result<Option<Vec<u8>>, ThreadError> {
        let load = async {
            match &self.access {
                Access::Thread(thread) => thread.run(|store, _| Ok(store.load()?)).await,
                #[cfg(feature = "testing")]
                Access::Memory(store) => Ok(store.load().await?),
            }
        };
        timeout(time_limit, load).await.unwrap_or(Err(ThreadError::Late(time_limit)))
    }

    /// Saves a record. Dropping the future does not cancel the write.
    pub(crate) async fn save(&self, record: Bytes) -> Result<(), ThreadError> {
        match &self.access {
            Access::Thread(thread) => thread.run(move |store, _| Ok(store.save(&record)?)).await,
            #[cfg(feature = "testing")]
            Access::Memory(store) => Ok(store.save(&record).await?),
        }
    }
}
