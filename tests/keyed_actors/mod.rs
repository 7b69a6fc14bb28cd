//! Keyed actors and fenced jobs, in virtual time.

mod account;
mod bank;
mod faults;
mod jobs;
mod ledger;
mod lifecycle;
mod moves;
pub(crate) mod register;
mod storage;
