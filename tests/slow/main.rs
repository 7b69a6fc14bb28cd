//! The slow test tier: tests that need other programs, or root. Stages of `.ci/run` select them by module.
//! See `../README.md`.

#![cfg(unix)]

mod accounts;
mod interop;
mod mixed_versions;
mod namespaces;
mod scheduled_jobs;
mod situations;
