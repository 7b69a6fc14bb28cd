//! Hooks that only the `memberlist` CLI uses. They are exempt from the stability promise.

pub use crate::server::serving::{Serving, listen_http};
#[cfg(unix)]
pub use crate::server::sockets;

/// The maximum size of a file that `memberlist maps` imports, in bytes.
pub const MAX_MAP_FILE: usize = crate::data::MAX_FILE;
