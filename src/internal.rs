//! Items that only the other crates of this project use. They can change in any release, because those
//! crates depend on an exact version of this crate.

mod collections;
mod sorted_map;
mod sorted_set;

pub use self::collections::{btree_map, sort_by_key};
pub use self::sorted_map::SortedMap;
pub use self::sorted_set::SortedSet;
