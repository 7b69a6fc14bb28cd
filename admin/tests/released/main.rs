//! Compares the CLI and the admin routes with the fixtures in `tests/released/fixtures/VERSION/cli`.
//!
//! If `RECORD_FIXTURES` names the directory of a release, the tests write that release's fixtures instead.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod application;
mod cli;
mod fixtures;
mod monitoring;
mod options;
mod scenarios;
mod settings;
mod shape;
mod transcript;
