//! Hooks that only the crates `services`, `raft` and `admin` use. They are exempt from the stability promise,
//! and can change in any release, because those crates depend on an exact version of this crate.
//!
//! Write a new hook as a function in this module, not as a hidden method of a public type.

pub use memberlist_protocol::internal::{
    Backoff, LogLimiter, SortedMap, SortedSet, ignore_poison, lock, panic_error, panic_message,
};

pub use crate::api::readiness::{eligibility, readiness};
pub use crate::public_types::peer_message::{decode_value, encode_value};
pub use crate::public_types::readiness::{DRAIN_TAG, Eligibility, needing_work};
pub use crate::runtime::clock::{is_paused, now};

/// Returns the node's [`Config::max_message_size`](crate::Config::max_message_size).
pub fn max_message_size(node: &crate::Cluster) -> usize {
    node.node().config.max_message_size
}
