//! The [simulator] and the [experiments]: whole clusters of real nodes in virtual time, from one seed.

pub mod broadcast_reach;
pub mod experiments;
pub mod simulator;
pub mod story;
