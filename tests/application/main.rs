//! What a program builds on a node: delegates, leaders, shared values, threads.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic here is a test that fails")]

mod blocking_handlers;
mod delegates;
mod large_clusters;
mod leadership;
mod shared_maps;
mod shared_maps_under_faults;
mod shared_values;
mod threads;
