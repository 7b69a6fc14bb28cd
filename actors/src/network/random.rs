//! Seeded randomness for simulated networks.

use std::ops::Range;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

/// A random number generator whose output depends only on its seed.
pub(super) struct SeededRng {
    pub(super) rng: Xoshiro256PlusPlus,
}

impl SeededRng {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: Xoshiro256PlusPlus::seed_from_u64(seed) }
    }

    /// Returns true with the given probability. If the probability is 0, no random number is drawn.
    pub(super) fn happens(&mut self, probability: f64) -> bool {
        probability > 0.0 && self.rng.random::<f64>() < probability
    }

    /// Returns a random duration in `range`, or its start if the range is empty.
    pub(super) fn between(&mut self, range: Range<Duration>) -> Duration {
        if range.is_empty() { range.start } else { self.rng.random_range(range) }
    }
}

impl Default for SeededRng {
    fn default() -> Self {
        Self::new(0)
    }
}
