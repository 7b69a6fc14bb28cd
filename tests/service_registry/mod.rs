//! The service registry, on whole clusters in virtual time.

mod actors;
mod claims;
mod faults;
mod known;
mod ledger;
mod names;
mod subscriptions;
mod topics;
