//! Stores a job's record in a row of the lease store. The job's lease is in a separate row, so saving the
//! record does not interfere with the lease.
//!
//! The rows are `schedule/NAME` and `job/NAME`. Replicas that do not own the job read the record at least
//! every 15 s.

use std::panic::AssertUnwindSafe;

use actix_memberlist::internal::panic_error;
use futures_util::FutureExt;
use tokio::time::timeout;

use super::{Loaded, PREFIX, Version};
use crate::keyed::Fencing;
use crate::lease_store::LeaseStoreError;
use crate::scheduler::record::Record;

pub(in crate::scheduler) struct RowStore {
    fencing: Fencing,
    name: String,
}

impl RowStore {
    pub(in crate::scheduler) fn new(fencing: Fencing, job: &str) -> Self {
        Self { fencing, name: format!("{PREFIX}{job}") }
    }

    pub(super) async fn load(&self) -> Result<Loaded, String> {
        let (number, value) = self.guard_call(self.fencing.read(&self.name)).await?;
        let version = Version(number);
        if value.is_empty() {
            return Ok(Loaded { version, record: None });
        }

        let record = serde_json::from_slice(&value).map_err(|error| {
            format!("the row {:?} is not a job's record ({error}): delete the row to start again", self.name)
        })?;
        Ok(Loaded { version, record: Some(record) })
    }

    /// Returns `false` if another replica has written the row since the given version was read.
    pub(super) async fn save(&self, Version(number): Version, record: &Record) -> Result<bool, String> {
        let value = serde_json::to_vec(record).map_err(|error| error.to_string())?;
        let swap = self.fencing.compare_and_swap(&self.name, number, value.clone());
        let is_swapped = self.guard_call(swap).await?;
        if is_swapped {
            return Ok(true);
        }

        // An earlier call may have written the value although it returned an error. The fencing token makes
        // the value unique.
        let (_, stored_value) = self.guard_call(self.fencing.read(&self.name)).await?;
        Ok(stored_value == value)
    }

    /// Awaits a call of the lease store, and turns a panic or a timeout into an error.
    async fn guard_call<T>(
        &self,
        call: impl Future<Output = Result<T, LeaseStoreError>>,
    ) -> Result<T, String> {
        let limit = self.fencing.lease;
        match timeout(limit, AssertUnwindSafe(call).catch_unwind()).await {
            Ok(Ok(result)) => result.map_err(|error| error.to_string()),
            Ok(Err(panic)) => Err(panic_error(panic)),
            Err(_) => Err(format!("the lease store has not answered within {limit:?}")),
        }
    }
}
