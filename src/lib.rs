#![cfg_attr(not(test), warn(clippy::min_ident_chars))]
#![doc = include_str!("README.md")]
//!
//! # Modules
//!
//! | module | contents |
//! |---|---|
//! | [`membership`] | the member table and its update rules, suspicions, admission control, flap damping, tombstones, views |
//! | [`detector`] | the failure detector: direct and indirect probes, local health |
//! | [`gossip`] | the broadcast queue, packet filling, the duplicate filter |
//! | [`sync`] | push/pull, anti-entropy, reconnection after a partition |
//! | [`link`] | ordered messages between two nodes, with retries and backpressure |
//! | [`wire`] | wire formats: codecs, packets, encryption |
//! | [`keyring`] | encryption keys |
//! | [`config`] | settings, presets and address parsing |
//! | [`snapshot`] | the state that survives a restart (the rejoin file) |
//! | [`restart`] | the restart policy for actors that panic |
//! | [`util`] | rate limits, queues, escaping of untrusted text |

pub mod config;
pub mod detector;
mod display;
pub mod gossip;
#[doc(hidden)]
pub mod internal;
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
