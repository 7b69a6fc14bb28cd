//! Keyed actors, jobs and shared values during deploys, on `TestCluster`.

mod campaign;
mod harness;
mod jobs;
mod ledger;
mod load;
mod missed_gossip;
mod moves;
mod schedule_ledger;
mod shop;
mod types;
mod value_ledger;
mod values;
mod worker;
