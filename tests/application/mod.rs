//! What a program builds on a node: delegates, leaders, shared values.

mod delegates;
#[cfg(feature = "full")]
mod large_clusters;
mod leadership;
mod shared_maps;
#[cfg(feature = "full")]
mod shared_maps_under_faults;
mod shared_values;
