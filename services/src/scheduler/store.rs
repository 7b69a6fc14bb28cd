//! The two places of a job's record.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::record::Record;

mod map;
mod row;

pub(super) use self::map::MapStore;
pub(super) use self::row::RowStore;

/// The shared map or the row of a job has this prefix before the job's name.
const PREFIX: &str = "schedule/";

/// The name of a shared map is limited to 64 bytes.
pub(super) const MAX_JOB_NAME: usize = 64 - PREFIX.len();

/// The number of a register's row when it was read. A shared map has no such number, and always gives 0.
#[derive(Clone, Copy, Default)]
pub(super) struct Version(u64);

/// Errors are texts for the log.
pub(super) enum Store {
    Map(MapStore),
    Row(RowStore),
}

impl Store {
    /// Opens the record. A replica must do this before it stands by, so that it can receive a hand-over.
    pub(super) async fn open(&self) -> Result<(), String> {
        match self {
            Self::Map(map) => map.open().await.map(drop).map_err(|error| error.to_string()),
            Self::Row(_) => Ok(()),
        }
    }

    /// Fetches what earlier holders of the job have written. After an error, the record may be incomplete.
    pub(super) async fn read_holders(&self) -> Result<(), String> {
        match self {
            Self::Map(map) => map.read_holders().await,
            Self::Row(_) => Ok(()),
        }
    }

    pub(super) async fn load(&self) -> Result<(Version, Option<Record>), String> {
        match self {
            Self::Map(map) => Ok((Version::default(), map.load().await.map_err(|error| error.to_string())?)),
            Self::Row(row) => row.load().await,
        }
    }

    /// Saves a record that has advanced. Returns false if another replica has written since `version`. After an error,
    /// the same call can be repeated.
    pub(super) async fn save(&self, version: Version, record: &Record) -> Result<bool, String> {
        match self {
            Self::Map(map) => map.save(record).await.map(|()| true).map_err(|error| error.to_string()),
            Self::Row(row) => row.save(version, record).await,
        }
    }

    /// Saves a record that has moved backwards, and that a merge would therefore discard.
    pub(super) async fn replace(&self, version: Version, record: &Record) -> Result<bool, String> {
        match self {
            Self::Map(map) => map.replace(record).await.map(|()| true).map_err(|error| error.to_string()),
            Self::Row(row) => row.save(version, record).await,
        }
    }

    /// Waits until the record may have changed, for at most `within`. Only a shared map reports its changes.
    pub(super) async fn changed(&self, within: Duration) {
        match self {
            Self::Map(map) => _ = timeout(within, map.changed()).await,
            Self::Row(_) => sleep(within).await,
        }
    }

    /// Frees this replica's copy of the record.
    pub(super) async fn close(&self) {
        if let Self::Map(map) = self {
            map.close().await;
        }
    }
}
