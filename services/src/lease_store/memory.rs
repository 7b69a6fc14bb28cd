//! An in-memory lease store.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use actix_memberlist::internal::lock;

use super::{LeaseStore, LeaseStoreError};

/// The version number and value stored under a name.
type Row = (u64, Vec<u8>);

/// An in-memory [`LeaseStore`] for tests whose nodes run in one process. Create it with
/// `MemoryLeaseStore::default()`. Clones share the same data.
#[derive(Clone, Debug, Default)]
pub struct MemoryLeaseStore(Arc<Mutex<BTreeMap<String, Row>>>);

impl LeaseStore for MemoryLeaseStore {
    async fn read(&self, name: &str) -> Result<Row, LeaseStoreError> {
        let rows = lock(&self.0);
        Ok(rows.get(name).cloned().unwrap_or_default())
    }

    async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, LeaseStoreError> {
        let mut rows = lock(&self.0);
        let (stored_number, stored_value) = rows.entry(name.to_owned()).or_default();
        if *stored_number != number {
            return Ok(false);
        }

        *stored_number = number + 1;
        *stored_value = value;
        Ok(true)
    }
}
