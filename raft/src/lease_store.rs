//! The compare-and-swap store for fenced placement, implemented as a Raft state machine.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use actix_memberlist_services::{LeaseStore, LeaseStoreError};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::raft::Raft;
use crate::state_machine::StateMachine;

/// Timeout for one lease store operation. The timeout is long enough to outlast a leader election. It is also
/// shorter than a typical lease, so the lease holder can log why an operation failed before the lease
/// expires.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum total size of all rows, in bytes.
const MAX_BYTES: u64 = 64 << 20;

/// The overhead of one row, in bytes. For the `MAX_BYTES` limit, the size of a row is the sum of its name,
/// its value and this overhead.
const ROW_OVERHEAD: u64 = 64;

/// The row that holds the version at which the rows of this group start. Each row of the services has a slash in its name.
const FIRST_VERSION_ROW: &str = "first-version";

/// The first version counts the time since 1970 in this unit. Hosts write a row far less often, and the versions fit in
/// a fencing token until the year 2666.
const VERSION_INTERVAL: Duration = Duration::from_millis(10);

/// A [`LeaseStore`] (compare-and-swap store) replicated by the Raft group [`REGISTER`](crate::REGISTER). Its
/// capacity is 64 MiB.
///
/// A new row starts at a version that follows from the time of the group's first use. A group that has lost all its
/// files therefore issues higher fencing tokens than before, unless the clock has been set back to before that use.
pub type RaftLeaseStore = Raft<Rows>;

/// The state of a [`RaftLeaseStore`]: a version number and a value for each name.
#[derive(Default, Serialize, Deserialize)]
pub struct Rows {
    rows: BTreeMap<String, (u64, Bytes)>,
    /// The sum of `row_size` over all rows.
    bytes: u64,
}

fn row_size(name: &str, value: &[u8]) -> u64 {
    ROW_OVERHEAD + name.len() as u64 + value.len() as u64
}

/// A command for [`Rows`].
#[derive(Serialize, Deserialize)]
#[non_exhaustive]
pub enum RowChange {
    /// Replaces a row's value if the row has the expected version. The fields are the row's name, the
    /// expected version and the new value.
    CompareAndSwap(String, u64, Bytes),
    /// Increases a row's version and clears its value. The fields are the row's name and the new version,
    /// which must be higher than the current version.
    Raise(String, u64),
}

impl StateMachine for Rows {
    const NAME: &'static str = crate::REGISTER;

    type Command = RowChange;
    /// `Some(true)` if the row was changed, `Some(false)` if the version check failed, or `None` if the
    /// lease store is full.
    type Outcome = Option<bool>;
    type Query = String;
    type Answer = (u64, Bytes);

    fn apply(&mut self, change: RowChange) -> Option<bool> {
        let (RowChange::CompareAndSwap(name, ..) | RowChange::Raise(name, _)) = &change;
        let (old_version, old_size) = match self.rows.get(name) {
            Some((version, value)) => (*version, row_size(name, value)),
            // A row that was never written has version 0, and takes no space.
            None => (0, 0),
        };

        let (name, version, value) = match change {
            RowChange::CompareAndSwap(name, expected, value)
                if expected == old_version && expected < u64::MAX =>
            {
                (name, expected + 1, value)
            }
            RowChange::Raise(name, version) if version > old_version => (name, version, Bytes::new()),
            _ => return Some(false),
        };

        let total_size = self.bytes - old_size + row_size(&name, &value);
        if total_size > MAX_BYTES {
            return None;
        }

        self.bytes = total_size;
        self.rows.insert(name, (version, value));
        Some(true)
    }

    fn query(&self, name: String) -> (u64, Bytes) {
        self.rows.get(&name).cloned().unwrap_or_default()
    }
}

impl LeaseStore for RaftLeaseStore {
    async fn read(&self, name: &str) -> Result<(u64, Vec<u8>), LeaseStoreError> {
        let (version, value) = self.row(name).await?;
        if version > 0 {
            return Ok((version, value));
        }

        // All hosts raise the row to the same version, so that a late host cannot clear a value.
        self.raise(name, self.first_version().await?).await?;
        self.row(name).await
    }

    async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, LeaseStoreError> {
        self.change(RowChange::CompareAndSwap(name.to_owned(), number, value.into())).await
    }
}

impl RaftLeaseStore {
    /// Increases the version of the row `name` to `number`, and clears the row's value. Returns `false` and
    /// changes nothing if the version is already at least `number`.
    ///
    /// Use this after a recovery has lost writes, so that it never issues the same fencing token twice.
    /// Row names have the form `keyed/NAME` for keyed actors, and `job/NAME` for a singleton or a scheduled
    /// job.
    ///
    /// # Errors
    /// Fails if [`write`](Self::write) fails or the lease store is full.
    pub async fn raise(&self, name: &str, number: u64) -> Result<bool, LeaseStoreError> {
        self.change(RowChange::Raise(name.to_owned(), number)).await
    }

    async fn row(&self, name: &str) -> Result<(u64, Vec<u8>), LeaseStoreError> {
        let (version, value) = Raft::read(self, &name.to_owned(), CALL_TIMEOUT).await?;
        Ok((version, value.into()))
    }

    /// Returns the version at which new rows start. The first proposal wins.
    async fn first_version(&self) -> Result<u64, LeaseStoreError> {
        let since_1970 = self.voters().search.group.node()?.now().duration_since(UNIX_EPOCH)?;
        let proposal = (since_1970.as_millis() / VERSION_INTERVAL.as_millis()) as u64;
        self.compare_and_swap(FIRST_VERSION_ROW, 0, proposal.to_le_bytes().into()).await?;

        let (_, value) = self.row(FIRST_VERSION_ROW).await?;
        Ok(u64::from_le_bytes(value.as_slice().try_into()?))
    }

    /// Writes a change. Returns `false` if its version check failed, and an error if the store is full.
    async fn change(&self, change: RowChange) -> Result<bool, LeaseStoreError> {
        let is_changed = self.write(&change, CALL_TIMEOUT).await?;
        is_changed.ok_or_else(|| format!("the lease store is full (max {MAX_BYTES} bytes)").into())
    }
}
