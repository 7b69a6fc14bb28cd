//! Tools for tests. This module provides:
//!
//! - a test cluster that simulates deploys in virtual time;
//! - an in-memory network;
//! - network faults, injected panics and event traces.

mod cluster;
mod strikes;

pub use self::cluster::{
    Deploy, DeployOrder, FailedDeploy, ReleaseFault, Replica, StartupFault, TaskSet, TestCluster,
};
#[doc(no_inline)]
pub use crate::network::{faulty, memory};
pub use crate::test_hooks::fail_points::testing::{Pair, Strikes};
pub use crate::test_hooks::trace;
