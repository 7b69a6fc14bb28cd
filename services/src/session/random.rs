//! The source of session keys and cookie keys.

use std::sync::Mutex;

use actix_memberlist::Cluster;
use actix_memberlist::internal::{lock, simulation_rng};
use rand::Rng;
use rand::rand_core::UnwrapErr;
use rand::rngs::{SysRng, Xoshiro256PlusPlus};

/// The operating system's random generator. Only a simulation replaces it, so that its runs are reproducible.
pub(super) struct Random(Option<Mutex<Xoshiro256PlusPlus>>);

impl Random {
    pub(super) fn of(node: &Cluster) -> Self {
        Self(simulation_rng(node).map(Mutex::new))
    }

    pub(super) fn is_simulated(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn bytes<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        match &self.0 {
            Some(simulated) => lock(simulated).fill_bytes(&mut bytes),
            None => UnwrapErr(SysRng).fill_bytes(&mut bytes),
        }
        bytes
    }
}
