//! Cluster tests on an in-memory network, in virtual time. See `README.md` in this directory.
//!
//! Plain `cargo test` runs this binary. Modules that are slow to compile or run require the `full` feature,
//! which `cargo test --workspace` enables.

mod actix_behaviour;
mod actor_panics;
mod application;
#[cfg(feature = "full")]
mod broadcast_spread;
mod deploys;
mod hidden_api;
mod joining;
mod keyed_actors;
#[cfg(feature = "full")]
mod link_faults;
mod membership;
mod messages;
mod networks;
mod observability;
mod old_names;
#[cfg(feature = "full")]
mod overload;
#[cfg(feature = "full")]
mod partitions;
#[cfg(feature = "full")]
mod rate_limits;
#[cfg(feature = "full")]
mod scheduled_jobs;
mod service_registry;
mod supervision;
#[cfg(feature = "full")]
mod timing;
