//! Scheduled jobs, with and without a register.

mod app;
mod clocks;
mod runs;
mod takeover;
