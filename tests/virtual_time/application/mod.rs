//! Features that an application builds on a node: delegates, leader election and shared values.

mod delegates;
mod large_clusters;
mod leadership;
mod shared_maps;
mod shared_maps_under_faults;
mod shared_values;
