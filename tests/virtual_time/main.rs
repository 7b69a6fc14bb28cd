//! Cluster tests on an in-memory network, in virtual time. See `tests/README.md`.
//!
//! Plain `cargo test` runs the short tests in the first group of modules. The others require the feature `full`,
//! which `cargo test --workspace` enables.

mod membership;
mod messages;
mod supervision;

#[cfg(feature = "full")]
mod actix_behaviour;
#[cfg(feature = "full")]
mod actor_panics;
#[cfg(feature = "full")]
mod application;
#[cfg(feature = "full")]
mod broadcast_spread;
#[cfg(feature = "full")]
mod campaign_runner;
#[cfg(feature = "full")]
mod deploys;
#[cfg(feature = "full")]
mod gateway;
#[cfg(feature = "full")]
mod idle_services;
#[cfg(feature = "full")]
mod joining;
#[cfg(feature = "full")]
mod keyed_actors;
#[cfg(feature = "full")]
mod life;
#[cfg(feature = "full")]
mod link_faults;
#[cfg(feature = "full")]
mod networks;
#[cfg(feature = "full")]
mod observability;
#[cfg(feature = "full")]
mod overload;
#[cfg(feature = "full")]
mod partitions;
#[cfg(feature = "full")]
mod paused_clock;
#[cfg(feature = "full")]
mod rate_limits;
#[cfg(feature = "full")]
mod scheduled_jobs;
#[cfg(feature = "full")]
mod service_registry;
#[cfg(feature = "full")]
mod silent_mistakes;
#[cfg(feature = "full")]
mod singletons;
#[cfg(feature = "full")]
mod starts;
#[cfg(feature = "full")]
mod state_faults;
#[cfg(feature = "full")]
mod timing;
#[cfg(feature = "full")]
mod under_load;
