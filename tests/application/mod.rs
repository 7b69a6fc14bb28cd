//! Features that an application builds on a node: delegates, leader election and shared values.

mod delegates;
#[cfg(feature = "full")]
mod large_clusters;
mod leadership;
mod shared_maps;
#[cfg(feature = "full")]
mod shared_maps_under_faults;
mod shared_values;
