//! Keyed actors and jobs during deploys, on `TestCluster`.

mod campaign;
mod harness;
mod jobs;
mod ledger;
mod load;
mod moves;
mod shop;
mod types;
mod worker;
