//! Shared maps, sets, cells and counters: the application's [`handles`], and the [`replicator`] that keeps their
//! contents in sync with other nodes and with their files.

pub(crate) mod context;
pub(crate) mod handles;
mod history;
mod holders;
mod job;
pub(crate) mod legacy;
pub(crate) mod local_map;
pub(crate) mod local_maps;
pub(crate) mod replicator;
pub(crate) mod wire;
