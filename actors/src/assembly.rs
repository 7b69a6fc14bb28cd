//! The start and the end of a node. Only this module knows all the others.

pub(crate) mod builder;
pub(crate) mod end;
pub(crate) mod environment;
pub(crate) mod plan;
pub(crate) mod start;
mod supervised;
