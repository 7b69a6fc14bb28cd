//! The tests in virtual time that need more dependencies than plain `cargo test` builds: TLS, web frameworks and
//! exporters. See `tests/README.md`.

mod changed_types;
mod fault_injection;
mod hashicorp_wire;
mod metrics;
mod rate_limit_middleware;
mod rejoin_file;
mod security;
mod seed_sources;
mod sessions;
mod trace_context;
mod user_input;
