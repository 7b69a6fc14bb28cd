//! Stores a job's record in a row of the lease store. The job's lease is in a separate row, so saving the
//! record does not interfere with the lease.
//!
//! The rows are `schedule/NAME` and `job/NAME`. Replicas that do not own the job read the record at least
//! every 15 s.

use std::panic::AssertUnwindSafe;

use actix_memberlist::internal::panic_error;
use futures_util::FutureExt;
use tokio::time::timeout;

use super::{PREFIX, Version};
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

    pub(super) async fn load(&self) -> Result<(Version, Option<Record>), String> {
        let (number, value) = self.call(self.fencing.read(&self.name)).await?;
        let record = (!value.is_empty()).then(|| serde_json::from_slice(&value)).transpose();
        let record = record.map_err(|error| {
            format!("the row {:?} is not a job's record ({error}): delete the row to start again", self.name)
        })?;
        Ok((Version(number), record))
    }

    pub(super) async fn save(&self, Version(number): Version, record: &Record) -> Result<bool, String> {
        let value = serde_json::to_vec(record).map_err(|error| error.to_string())?;
        // An earlier call may have written the value although it returned an error. The fencing token makes
        // the value unique.
        Ok(self.call(self.fencing.compare_and_swap(&self.name, number, value.clone())).await?
            || self.call(self.fencing.read(&self.name)).await?.1 == value)
    }

    async fn call<T>(&self, call: impl Future<Output = Result<T, LeaseStoreError>>) -> Result<T, String> {
        let limit = self.fencing.lease;
        match timeout(limit, AssertUnwindSafe(call).catch_unwind()).await {
            Ok(Ok(result)) => result.map_err(|error| error.to_string()),
            Ok(Err(panic)) => Err(panic_error(panic)),
            Err(_) => Err(format!("the lease store has not answered within {limit:?}")),
        }
    }
}
