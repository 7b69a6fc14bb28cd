//! The register of numbered ownership, as the state machine of a group.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist_services::{Register, RegisterFailure};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::raft::Raft;
use crate::state_machine::StateMachine;

/// The time limit of one call. It outlasts an election, and is shorter than the usual lease, so that
/// the log of a host has the reason of a failure.
const WITHIN: Duration = Duration::from_secs(3);

/// The most bytes of all rows together.
const MAX_BYTES: u64 = 64 << 20;

/// The bytes that a row counts for besides its name and value.
const ROW: u64 = 64;

/// A [`Register`] that the voters of the group [`REGISTER`](crate::REGISTER) keep. It holds 64 MiB.
pub type RaftRegister = Raft<Rows>;

/// The state of a [`RaftRegister`]: a number and a value for each name.
#[derive(Default, Serialize, Deserialize)]
pub struct Rows {
    rows: BTreeMap<String, (u64, Bytes)>,
    bytes: u64,
}

/// A command for [`Rows`].
#[derive(Serialize, Deserialize)]
#[non_exhaustive]
pub enum RowChange {
    /// The name, the number that it has to have, and its next value.
    CompareAndSwap(String, u64, Bytes),
    /// The name, and its next number, which has to be higher. It has no value then.
    Raise(String, u64),
}

impl StateMachine for Rows {
    const NAME: &'static str = crate::REGISTER;

    type Command = RowChange;
    /// Whether the name's number allowed the change; `None` if it did, and the register is full.
    type Outcome = Option<bool>;
    type Query = String;
    type Answer = (u64, Bytes);

    fn apply(&mut self, change: RowChange) -> Option<bool> {
        let (RowChange::CompareAndSwap(name, ..) | RowChange::Raise(name, _)) = &change;
        let (old, overhead) = (self.rows.get(name), ROW + name.len() as u64);
        let (present, freed) = old.map_or((0, 0), |(number, value)| (*number, overhead + value.len() as u64));
        let (name, number, value) = match change {
            RowChange::CompareAndSwap(name, number, value) if number == present && number < u64::MAX => {
                (name, number + 1, value)
            }
            RowChange::Raise(name, number) if number > present => (name, number, Bytes::new()),
            _ => return Some(false),
        };
        let bytes = self.bytes - freed + overhead + value.len() as u64;
        (bytes <= MAX_BYTES).then(|| {
            self.bytes = bytes;
            self.rows.insert(name, (number, value));
            true
        })
    }

    fn query(&self, name: String) -> (u64, Bytes) {
        self.rows.get(&name).cloned().unwrap_or_default()
    }
}

impl Register for RaftRegister {
    async fn read(&self, name: &str) -> Result<(u64, Vec<u8>), RegisterFailure> {
        let (number, value) = Raft::read(self, &name.to_owned(), WITHIN).await?;
        Ok((number, value.into()))
    }

    async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, RegisterFailure> {
        self.change(RowChange::CompareAndSwap(name.to_owned(), number, value.into())).await
    }
}

impl RaftRegister {
    /// Gives a name that number and no value, if its number is lower, and returns whether it was. This is
    /// for a register that has lost writes: it must not give a term twice. The names are `keyed/NAME` and
    /// `job/NAME`.
    ///
    /// # Errors
    /// Those of [`write`](Self::write), or that the register is full.
    pub async fn raise(&self, name: &str, number: u64) -> Result<bool, RegisterFailure> {
        self.change(RowChange::Raise(name.to_owned(), number)).await
    }

    async fn change(&self, change: RowChange) -> Result<bool, RegisterFailure> {
        let is_changed = self.write(&change, WITHIN).await?;
        is_changed.ok_or_else(|| format!("the register is full: it holds {MAX_BYTES} bytes").into())
    }
}
