//! Tells whether a node runs in a simulation, which is a test on an in-memory network with a paused clock.

use std::any::TypeId;
use std::sync::Mutex;

use memberlist_protocol::internal::lock;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use siphasher::sip::SipHasher13;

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

    /// Returns whether the node is certainly in a simulation. A node on an in-memory network in real time may
    /// still serve real clients.
    fn is_simulation(self) -> bool {
        !matches!(self, Self::System | Self::Custom) && self.is_clock_paused()
    }
}

/// The source of the generators that [`simulation_rng`] returns.
pub(crate) struct SimulationRng(Mutex<Xoshiro256PlusPlus>);

impl SimulationRng {
    /// Returns `None` outside a simulation. `node_rng` must come from the test's seed, and differ for each restart.
    pub(crate) fn new(network: NetworkKind, name: &str, node_rng: &Xoshiro256PlusPlus) -> Option<Self> {
        network.is_simulation().then(|| {
            // The clone leaves the node's own sequence unchanged. The name separates nodes with the same seed.
            let seed = SipHasher13::new_with_keys(node_rng.clone().random(), 0).hash(name.as_bytes());
            Self(Mutex::new(Xoshiro256PlusPlus::seed_from_u64(seed)))
        })
    }
}

/// Returns a new generator that follows from the node's `rng_seed`, for values that are otherwise unpredictable.
/// Returns `None` unless the node has a seed, an in-memory network and a paused clock.
pub fn simulation_rng(node: &Cluster) -> Option<Xoshiro256PlusPlus> {
    let SimulationRng(source) = node.node().simulation_rng.as_ref()?;
    Some(Xoshiro256PlusPlus::from_rng(&mut *lock(source)))
}

/// Returns whether the node runs in a test with a paused clock, which a new thread would not share.
pub fn is_clock_paused(node: &Cluster) -> bool {
    node.node().network_kind.is_clock_paused()
}
