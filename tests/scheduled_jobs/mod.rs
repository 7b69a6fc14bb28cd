//! Scheduled jobs, with and without a register.

mod app;
mod clocks;
mod recipes;
mod runs;
mod takeover;
mod year;
