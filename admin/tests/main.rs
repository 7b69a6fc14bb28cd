//! Integration tests of the routes, the live page, the CLI and the deployment files.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod data;
mod drain;
mod fault_pairs;
mod flapping;
mod jobs;
mod kept_states;
mod key_rollouts;
mod lives;
mod message_types;
mod rate_limits;
mod readiness;
mod real_time;
mod recorders;

/// The token of the routes in all tests.
const TOKEN: &str = "0123456789abcdef0123";
