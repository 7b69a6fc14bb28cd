//! Tools for tests: a cluster with deploys in virtual time, an in-memory network, faults on any network, injected
//! panics, and traces.

mod cluster;

pub use self::cluster::{Deploy, DeployOrder, Replica, StartupFault, TaskSet, TestCluster};
#[doc(no_inline)]
pub use crate::network::{faulty, memory};
pub use crate::test_hooks::fail_points::testing::{Pair, Strikes};
pub use crate::test_hooks::trace;
