//! Scheduled jobs, with and without a lease store.

mod app;
mod bad_replicas;
mod blocked;
mod catch_up;
mod clocks;
mod commands;
mod files;
mod large_futures;
mod recipes;
mod runs;
mod takeover;
mod year;
