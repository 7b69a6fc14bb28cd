//! Everything that the crates `services`, `raft` and `admin` use beyond the public API, with one file for each purpose.
//! These items can change in any release, because those crates depend on an exact version of this crate.

mod agent;
mod counters;
mod failures;
mod handlers;
mod joining;
mod leaving;
mod maps;
mod sending;
mod simulation;
mod state;
mod tasks;

pub use self::agent::*;
pub use self::counters::*;
pub use self::failures::*;
pub use self::handlers::*;
pub use self::joining::*;
pub use self::leaving::*;
pub use self::maps::*;
pub use self::sending::*;
pub use self::simulation::*;
pub use self::state::*;
pub use self::tasks::*;

// The encoding of messages and values.
pub use crate::messaging::message_bytes::{MessageBytes, encode_message};
pub use crate::public_types::embedded::{Embedded, Encoding};
pub use crate::public_types::json::fields::{decode_value, unknown_fields};
pub use crate::public_types::json::unknown::UnknownFields;
pub use crate::public_types::peer_message::{decode_received, encode_in, encode_value, why_undecodable};
pub use crate::public_types::readable::{check_later, write_faithfully};
pub use memberlist_protocol::wire::native::encode_payload;

// Helpers that all crates share.
pub use memberlist_protocol::debug_as_display;
pub use memberlist_protocol::internal::{
    Backoff, SortedMap, SortedSet, ignore_poison, lock, panic_error, panic_message, rendezvous,
    without_secrets,
};
