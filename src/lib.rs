#![doc = include_str!("README.md")]
//!
//! # Modules by subject
//!
//! | module | holds |
//! |---|---|
//! | [`membership`] | the table of members and the rules that change it, suspicions, admission control, flap damping, tombstones, the view |
//! | [`detector`] | the failure detector: probes, direct and through others; local health |
//! | [`gossip`] | the broadcast queue, packet filling, the duplicate filter |
//! | [`sync`] | push/pull, anti-entropy, reconnects after a partition |
//! | [`link`] | ordered messages between two nodes, with retry and backpressure |
//! | [`wire`] | messages as bytes: codecs, packets, encryption |
//! | [`keyring`] | the cluster's keys |
//! | [`config`] | the settings with three presets, and addresses as people write them |
//! | [`snapshot`] | the state that survives a restart |
//! | [`restart`] | the restart policy of actors that panic |
//! | [`util`] | rate limits, the timer queue, untrusted texts |

#[macro_use]
mod compat;

pub mod config;
pub mod detector;
mod display;
pub mod gossip;
pub mod keyring;
pub mod link;
pub mod membership;
pub mod restart;
mod serialize;
pub mod snapshot;
pub mod sync;
pub mod trace_context;
pub mod util;
pub mod wire;

old_names!(crate);
