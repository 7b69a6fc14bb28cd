//! Test fixtures for all packages: clusters in virtual time, nodes on loopback, and other processes.

pub mod altered_network;
pub mod campaign;
pub mod directory;
pub mod faults;
pub mod forged;
pub mod log;
pub mod loopback;
pub mod members;
pub mod middlebox;
pub mod moving_host;
pub mod mtu;
pub mod networks;
pub mod one_way;
pub mod profile;
pub mod recorder;
pub mod records;
pub mod run_ledger;
pub mod wall_clock;
mod world;

#[cfg(all(feature = "full", unix))]
pub mod agents;
#[cfg(feature = "full")]
pub mod balancer;
#[cfg(feature = "tls")]
pub mod certificates;
#[cfg(feature = "full")]
pub mod dns;
#[cfg(feature = "full")]
pub mod faulty_proxy;
#[cfg(feature = "full")]
pub mod history;
#[cfg(feature = "full")]
pub mod http;
#[cfg(feature = "full")]
pub mod malformed;
#[cfg(feature = "full")]
pub mod process;
#[cfg(feature = "full")]
pub mod programs;
#[cfg(feature = "full")]
pub mod sources;
#[cfg(feature = "full")]
pub mod tools;

pub use memberlist_test_macros::cluster_test;
pub use world::*;
