//! Storage for a job's record, in either a shared map or the lease store.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::record::Record;

mod map;
mod row;

pub(super) use self::map::MapStore;
pub(super) use self::row::RowStore;

/// The prefix that is added to a job's name to form the name of its shared map or lease store row.
const PREFIX: &str = "schedule/";

/// The maximum length of a job's name, in bytes. The name and its prefix must fit the 64-byte limit on shared
/// map names.
pub(super) const MAX_JOB_NAME: usize = 64 - PREFIX.len();

/// The version number that the job's lease store row had when it was read. Always 0 if the job's record is
/// stored in a shared map.
#[derive(Clone, Copy, Default)]
pub(super) struct Version(u64);

/// The result of reading a job's record.
pub(super) struct Loaded {
    pub(super) version: Version,
    /// `None` if the job has no record yet.
    pub(super) record: Option<Record>,
}

/// The storage for a job's progress record. Its methods return errors as strings, which are meant for the
/// log.
pub(super) enum Store {
    Map(MapStore),
    Row(RowStore),
}

impl Store {
    /// Opens the storage for the job's record. A replica must call this before it becomes a standby, so that
    /// it receives the record from the current owner.
    pub(super) async fn open(&self) -> Result<(), String> {
        if let Self::Map(map) = self {
            map.open().await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Fetches the job's record from the other replicas, to learn what previous owners have written. After an
    /// error, the local record may be incomplete.
    pub(super) async fn fetch_from_peers(&self) -> Result<(), String> {
        match self {
            Self::Map(map) => map.fetch_from_peers().await,
            Self::Row(_) => Ok(()),
        }
    }

    pub(super) async fn load(&self) -> Result<Loaded, String> {
        match self {
            Self::Map(map) => {
                let record = map.load().await.map_err(|error| error.to_string())?;
                Ok(Loaded { version: Version::default(), record })
            }
            Self::Row(row) => row.load().await,
        }
    }

    /// Saves a job record that supersedes the stored record. The call can safely be retried after an error.
    ///
    /// With a lease store, returns `false` if another replica has written the record since
    /// `version` was read.
    pub(super) async fn save(&self, version: Version, record: &Record) -> Result<bool, String> {
        match self {
            Self::Map(map) => {
                map.save(record).await.map_err(|error| error.to_string())?;
                Ok(true)
            }
            Self::Row(row) => row.save(version, record).await,
        }
    }

    /// Returns whether this replica has a progress file that it cannot save.
    pub(super) fn is_file_failing(&self) -> bool {
        matches!(self, Self::Map(map) if map.is_file_failing())
    }

    /// Checks that the saved record would survive a crash of this replica.
    pub(super) async fn confirm(&self) -> Result<(), String> {
        match self {
            Self::Map(map) => map.confirm().await,
            Self::Row(_) => Ok(()),
        }
    }

    /// Overwrites the job's stored record with a record that has been rewound to an earlier time. `save`
    /// cannot be used for this, because its merge would discard the rewound record. The result has the same
    /// meaning as that of `save`.
    pub(super) async fn replace(&self, version: Version, record: &Record) -> Result<bool, String> {
        match self {
            Self::Map(map) => {
                map.replace(record).await.map_err(|error| error.to_string())?;
                Ok(true)
            }
            Self::Row(row) => row.save(version, record).await,
        }
    }

    /// Waits until the job's record may have changed, or for `max_wait`. Only a shared map reports changes, so
    /// with a lease store this always waits for the full time.
    pub(super) async fn changed(&self, max_wait: Duration) {
        match self {
            Self::Map(map) => {
                let _ = timeout(max_wait, map.changed()).await;
            }
            Self::Row(_) => sleep(max_wait).await,
        }
    }

    /// Closes the shared map that holds this replica's copy of the job's record. Does nothing if the record
    /// is stored in a lease store.
    pub(super) async fn close(&self) {
        if let Self::Map(map) = self {
            map.close().await;
        }
    }
}
