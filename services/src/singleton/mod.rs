//! Cluster singletons (leader election): an actor or a future that runs on the one node that has claimed its
//! name.
//!
//! The registry decides which of two claims wins. The fenced variant of `while_claimed` is a keyed actor with
//! a single key; see `keyed::builder::fenced_singleton`.
//!
//! A scheduled job runs inside a singleton. The two therefore share the registry's KIND `SINGLETON`, the job metrics,
//! and the state in `NodeSingletons`.

mod claim;
mod handoff;
pub(crate) mod job;
pub(crate) mod join_gate;
pub(crate) mod node_jobs;
pub(crate) mod standby;
mod watchdog;
