//! Tools for tests: a cluster with deploys in virtual time, an in-memory network, faults on any network, injected
//! panics, and traces.

#[cfg(feature = "testing")]
mod chance;
#[cfg(feature = "testing")]
mod cluster;
pub(crate) mod fail_points;
#[cfg(feature = "testing")]
pub mod faulty;
#[cfg(feature = "testing")]
mod link;
#[cfg(feature = "testing")]
pub mod memory;
pub(crate) mod process;
#[cfg(feature = "testing")]
pub mod trace;

#[cfg(feature = "testing")]
pub use cluster::{Deploy, DeployOrder, Replica, StartupFault, TaskSet, TestCluster};
#[cfg(feature = "testing")]
pub use fail_points::testing::{Pair, Strikes};
