//! The PostgreSQL lease store against real servers. Each test starts its own.
//!
//! ```text
//! tests/support/scripts/postgres cargo test --profile optimized --workspace --test slow postgres:: -- --include-ignored
//! ```

mod connections;
mod failover;
mod login;
mod server;
mod tls;
mod writes;
