//! The source of randomness for session keys and cookie keys.

use std::sync::Mutex;

use actix_memberlist::Cluster;
use actix_memberlist::internal::{lock, simulation_rng};
use rand::Rng;
use rand::rand_core::UnwrapErr;
use rand::rngs::{SysRng, Xoshiro256PlusPlus};

/// The operating system's random generator, unless the node runs in a simulation.
pub(super) struct Random {
    /// The seeded generator of a simulation, which makes its runs reproducible.
    simulated: Option<Mutex<Xoshiro256PlusPlus>>,
}

impl Random {
    pub(super) fn of(node: &Cluster) -> Self {
        Self { simulated: simulation_rng(node).map(Mutex::new) }
    }

    pub(super) fn is_simulated(&self) -> bool {
        self.simulated.is_some()
    }

    pub(super) fn bytes<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        match &self.simulated {
            Some(generator) => lock(generator).fill_bytes(&mut bytes),
            None => UnwrapErr(SysRng).fill_bytes(&mut bytes),
        }
        bytes
    }
}
