//! Keyed actors and fenced jobs, in virtual time.

mod account;
mod bank;
mod faults;
mod jobs;
pub(crate) mod lease_store;
mod ledger;
mod lifecycle;
mod moves;
mod replaced_hosts;
mod single_faults;
mod storage;
