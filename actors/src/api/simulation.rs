//! What a node knows about running in a simulation, which is a test on an in-memory network with a paused clock.

use std::any::TypeId;

use crate::api::cluster::Cluster;
#[cfg(feature = "testing")]
use crate::network::memory::MemoryNetwork;
use crate::network::{Network, SystemNetwork};
use crate::runtime::clock;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NetworkKind {
    System,
    /// Any other network, including a wrapper around a known network.
    Custom,
    #[cfg(feature = "testing")]
    Memory,
    #[cfg(feature = "testing")]
    TestCluster,
}

impl NetworkKind {
    pub(crate) fn of<N: Network>() -> Self {
        let network = TypeId::of::<N>();
        #[cfg(feature = "testing")]
        if network == TypeId::of::<MemoryNetwork>() {
            return Self::Memory;
        }
        if network == TypeId::of::<SystemNetwork>() { Self::System } else { Self::Custom }
    }

    fn is_clock_paused(self) -> bool {
        match self {
            Self::System => false,
            #[cfg(feature = "testing")]
            Self::TestCluster => true,
            // Tests use these networks both in real time and in virtual time.
            _ => clock::is_paused(),
        }
    }
}

/// Returns whether the node runs in a test with a paused clock, which a new thread would not share.
pub fn is_clock_paused(node: &Cluster) -> bool {
    node.node().network_kind.is_clock_paused()
}
