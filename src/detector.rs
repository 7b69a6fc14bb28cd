//! The failure detector: probe order, probe rounds and local health.

pub mod allowance;
pub(crate) mod awareness;
pub mod contact;
pub mod probe;
pub mod reachability;
pub mod round_trip;
