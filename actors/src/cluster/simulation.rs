//! Tells whether a node runs in a simulation, which is a test on an in-memory network with a paused clock.

use std::any::TypeId;
use std::sync::Mutex;

use memberlist_protocol::internal::lock;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use siphasher::sip::SipHasher13;

#[cfg(feature = "testing")]
use crate::network::memory::MemoryNetwork;
use crate::network::{Network, SystemNetwork};
use crate::runtime::clock;

/// The implementation of `Network` that a node uses.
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

    pub(crate) fn is_clock_paused(self) -> bool {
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
        let is_in_memory = !matches!(self, Self::System | Self::Custom);
        is_in_memory && self.is_clock_paused()
    }
}

/// Creates reproducible generators for values that are unpredictable outside a simulation, such as session keys.
pub(crate) struct SimulationRng {
    parent: Mutex<Xoshiro256PlusPlus>,
}

impl SimulationRng {
    /// Returns `None` outside a simulation. `node_rng` must come from the test's seed, and differ for each restart.
    pub(crate) fn new(network: NetworkKind, name: &str, node_rng: &Xoshiro256PlusPlus) -> Option<Self> {
        if !network.is_simulation() {
            return None;
        }

        // The clone leaves the node's own sequence unchanged. The name separates nodes with the same seed.
        let hash_key = node_rng.clone().random();
        let seed = SipHasher13::new_with_keys(hash_key, 0).hash(name.as_bytes());
        let parent = Xoshiro256PlusPlus::seed_from_u64(seed);
        Some(Self { parent: Mutex::new(parent) })
    }

    pub(crate) fn next_generator(&self) -> Xoshiro256PlusPlus {
        let mut parent = lock(&self.parent);
        Xoshiro256PlusPlus::from_rng(&mut *parent)
    }
}
