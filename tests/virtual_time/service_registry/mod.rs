//! The service registry, on whole clusters in virtual time.

mod actors;
mod bursts;
mod choices;
mod claims;
mod departures;
mod faults;
mod guarantees;
mod known;
mod ledger;
mod names;
mod recipes;
mod subscriptions;
mod topics;
