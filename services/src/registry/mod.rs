//! The registry of named actors, which every node replicates. Topics, singletons and keyed actors announce
//! themselves through its entries.
//!
//! - [`replica`] and [`claims`] contain the rules, without I/O or a clock.
//! - [`state`] holds everything that the registry's lock guards.
//! - [`shared`] holds that lock, and the other state that all handles share.
//! - [`exchange`] is the actor that replicates the entries between nodes.

pub(crate) mod availability;
pub(crate) mod claims;
pub(crate) mod entry;
pub(crate) mod error;
pub(crate) mod exchange;
pub(crate) mod extension;
pub(crate) mod forwarder;
pub(crate) mod registration;
pub(crate) mod registration_state;
pub(crate) mod replica;
pub(crate) mod service;
pub(crate) mod shared;
pub(crate) mod state;
mod stopped_actors;
pub(crate) mod watch;
