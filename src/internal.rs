//! Items that only the other crates of this project use. They can change in any release, because those
//! crates depend on an exact version of this crate.

mod backoff;
mod collections;
mod error;
mod panics;
pub mod rendezvous;
mod secrets;
mod sorted_map;
mod sorted_set;

pub use self::backoff::Backoff;
pub use self::collections::{btree_map, sort_by_key};
pub use self::error::write_with_causes;
pub use self::panics::{ignore_poison, lock, panic_error, panic_message};
pub use self::secrets::without_secrets;
pub use self::sorted_map::SortedMap;
pub use self::sorted_set::SortedSet;
pub use crate::config::address::seed::is_service;
pub use crate::config::fields::closest_name;
