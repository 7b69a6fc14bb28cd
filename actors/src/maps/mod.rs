//! Shared maps, sets, cells and counters. All four are stored as last-write-wins maps of bytes, so replication runs no
//! application code.
//!
//! ```text
//!   handles ─► local map ─► write log ══ push, or broadcast ══► holders ══ confirmations ══► flush
//!               │    ▲
//!   file ◄─ save┘    └── pull of differences ◄── when opening, after a push/pull, or on a holder's request
//! ```
//!
//! | part | purpose |
//! |---|---|
//! | [`handles`] | the typed API, which reads and writes the [`local_map`] on the application's threads |
//! | [`replicator`] | the actor, which runs the parts below and serves the requests of peers |
//! | [`search`] | opens a map, and finds its holders |
//! | [`pushing`] | sends this node's writes |
//! | [`pulling`] | fetches the writes that this node lacks, and decides whether its copy is synced |
//! | [`saving`] | loads and saves the map's files |
//! | [`flushing`] | waits until the holders and the file have this node's writes |
//!
//! Each of the last five parts is a type that owns its state. They share only the [`map_core`], whose [`holders`] are
//! the one record of what each peer has.
//!
//! - A *holder* is another node that has the map open.
//! - A *turn* is one pass over a map, in which each part starts the work that is due.
//! - A *tombstone* is a write without a value, which removes its key.
//! - A *cutoff* is the write time before which a copy has dropped entries, by expiry or by eviction.
//! - A copy's *expiry cutoff* is the time before which all of its writes have expired.
//! - A copy is *synced* once it has fetched all entries from the holders.
//! - An *evicting* copy drops old entries to stay within its memory budget, instead of refusing writes.

pub(crate) mod context;
mod flushing;
pub(crate) mod handles;
mod history;
mod holders;
mod job;
pub(crate) mod local_map;
pub(crate) mod local_maps;
mod map_core;
mod pulling;
mod pushing;
pub(crate) mod replicator;
mod saving;
mod search;
pub(crate) mod wire;
