//! One node's connection to a lease store, which can be slow, unavailable, or served by a lagging replica.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist_services::{LeaseStore, LeaseStoreError, MemoryLeaseStore};
use memberlist_tests::ms;
use tokio::time::sleep;

/// The condition of the connection to the lease store.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Condition {
    Good,
    /// Each call is delayed by this duration before it takes effect, and again afterwards.
    Slow(Duration),
    Refused,
    /// Calls are never answered.
    Silent,
    /// Writes take effect, but return an error.
    OutcomeUnknown,
    /// Reads return an older version than this node has already seen.
    Stale,
}

/// A version number and its value.
type Row = (u64, Vec<u8>);

#[derive(Clone)]
pub struct FaultyLeaseStore {
    lease_store: MemoryLeaseStore,
    pub condition: Rc<Cell<Condition>>,
    /// For each name, the first row that was read and the latest version number.
    answers: Rc<RefCell<BTreeMap<String, (Row, u64)>>>,
}

impl FaultyLeaseStore {
    pub fn new(lease_store: &MemoryLeaseStore) -> Self {
        Self {
            lease_store: lease_store.clone(),
            condition: Rc::new(Cell::new(Condition::Good)),
            answers: Rc::default(),
        }
    }

    async fn travel(&self) -> Result<(), LeaseStoreError> {
        sleep(if let Condition::Slow(time) = self.condition.get() { time } else { ms(1) }).await;
        match self.condition.get() {
            Condition::Refused => Err("connection refused".into()),
            Condition::Silent => std::future::pending().await,
            _ => Ok(()),
        }
    }
}

impl LeaseStore for FaultyLeaseStore {
    async fn read(&self, name: &str) -> Result<Row, LeaseStoreError> {
        let known = self.answers.borrow().get(name).cloned();
        self.travel().await?;
        if let Some((first, _)) =
            known.filter(|(first, last)| self.condition.get() == Condition::Stale && first.0 < *last)
        {
            return Ok(first);
        }
        let row = self.lease_store.read(name).await?;
        self.travel().await?;
        let mut answers = self.answers.borrow_mut();
        answers.entry(name.into()).or_insert((row.clone(), 0)).1 = row.0;
        Ok(row)
    }

    async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, LeaseStoreError> {
        self.travel().await?;
        let is_written = self.lease_store.compare_and_swap(name, number, value).await?;
        self.travel().await?;
        if self.condition.get() == Condition::OutcomeUnknown {
            Err("connection reset".into())
        } else {
            Ok(is_written)
        }
    }
}
