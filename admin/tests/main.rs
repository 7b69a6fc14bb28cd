//! Integration tests of the routes, the live page, the CLI and the deployment files.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod agents;
mod application;
mod commands;
mod data;
mod deploy;
mod fault_pairs;
mod flapping;
mod networks;
mod operators_week;
mod page;
mod routes;
