//! The full test tier: real sockets, threads, files and processes, TLS, and the documentation. See `../README.md`.

mod error_messages;
mod fault_injection;
mod hashicorp_wire;
mod metrics;
#[cfg(unix)]
mod processes;
mod rate_limit_middleware;
mod repository;
mod security;
mod sessions;
mod sockets;
mod trace_context;
mod user_input;
