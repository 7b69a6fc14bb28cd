//! Tests of the Kubernetes lease store and of the manifests, against a real API server.
//!
//! ```text
//! tests/support/scripts/kubernetes cargo test --profile optimized --workspace --test slow kubernetes:: -- --include-ignored
//! ```

mod client;
pub(crate) mod hosts;
mod leases;
mod manifests;
mod server;
