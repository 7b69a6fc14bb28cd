//! Cluster singletons (leader election): an actor or a job that runs on the one node that has claimed its
//! name.
//!
//! The registry decides which of two claims wins. The fenced variant of a job is a keyed actor with a single
//! key; see `keyed::builder::fenced_singleton`.

mod claim;
pub(crate) mod job;
pub(crate) mod join_gate;
pub(crate) mod node_jobs;
pub(crate) mod standby;
mod watchdog;
