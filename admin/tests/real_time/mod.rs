//! Tests that run in real time, or that start the CLI or another program.

mod agents;
mod application;
mod commands;
mod deploy;
mod networks;
mod operators_week;
mod page;
mod routes;
