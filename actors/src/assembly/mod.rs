//! Builds, starts and stops a node. This is the only module that depends on all other modules.

pub(crate) mod builder;
pub(crate) mod end;
pub(crate) mod environment;
pub(crate) mod plan;
pub(crate) mod start;
mod supervised;
