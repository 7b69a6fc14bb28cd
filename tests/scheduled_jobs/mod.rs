//! Scheduled jobs, with and without a lease store.

mod app;
mod clocks;
mod recipes;
mod runs;
mod takeover;
mod year;
