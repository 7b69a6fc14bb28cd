//! Tests that require other programs or root. The stages of `.ci/run` select these tests
//! by module. See `../../README.md`.

#![cfg(unix)]

mod accounts;
mod interop;
mod kubernetes;
mod mixed_versions;
mod namespaces;
mod postgres;
mod rolling_deploy;
mod scheduled_jobs;
mod situations;
