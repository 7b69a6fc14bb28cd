//! Shared maps, sets, cells and counters: the application's [`handles`], and the [`replicator`] that keeps their
//! contents in sync with other nodes and with their files.

pub(crate) mod handles;
pub(crate) mod replicator;
