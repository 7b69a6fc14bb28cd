//! Test fixtures for all packages: clusters in virtual time, nodes on loopback, and other processes.

pub mod altered_network;
pub mod campaign;
pub mod directory;
pub mod forged;
#[cfg(feature = "full")]
pub mod http;
pub mod log;
pub mod loopback;
pub mod members;
pub mod middlebox;
pub mod moving_host;
pub mod networks;
pub mod one_way;
#[cfg(feature = "full")]
pub mod process;
pub mod recorder;
pub mod run_ledger;
#[cfg(feature = "full")]
pub mod tools;
pub mod wall_clock;
mod world;

pub use world::*;
