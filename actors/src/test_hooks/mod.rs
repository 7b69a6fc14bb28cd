//! Hooks through which tests control a running node: injected panics, process pauses and traces. Without the
//! `testing` feature, they compile to nothing.

pub(crate) mod fail_points;
pub(crate) mod process;
pub(crate) mod replica_scope;
#[cfg(feature = "testing")]
pub mod trace;
