//! Keeps tests in virtual time deterministic, and tunes their network.

use crate::Cluster;

/// Returns a new generator that follows from the node's `rng_seed`, for values that are otherwise unpredictable.
/// Returns `None` unless the node has a seed, an in-memory network and a paused clock.
pub fn simulation_rng(cluster: &Cluster) -> Option<rand::rngs::Xoshiro256PlusPlus> {
    let simulation_rng = cluster.node().simulation_rng.as_ref()?;
    Some(simulation_rng.next_generator())
}

/// Returns whether the node runs in a test with a paused clock, which a new thread would not share.
pub fn is_clock_paused(cluster: &Cluster) -> bool {
    cluster.node().network_kind.is_clock_paused()
}

/// Sets the number of bytes that each stream accepts before its peer reads.
#[cfg(feature = "testing")]
pub fn set_stream_window(network: &crate::network::memory::MemoryNetwork, bytes: usize) {
    network.set_stream_window(bytes);
}
