//! The tests that need more dependencies than plain `cargo test` builds: TLS, web frameworks, exporters and other
//! processes. See `../README.md`.

mod fault_injection;
mod hashicorp_wire;
mod metrics;
mod rate_limit_middleware;
mod real_time;
mod rejoin_file;
mod repository;
mod security;
mod seed_sources;
mod sessions;
mod trace_context;
mod user_input;
