//! Keyed actors (virtual actors): one actor per key in the cluster, started by its first message.
//!
//! Each key belongs to a slot, and each slot belongs to one of the nodes that host the name. Best-effort placement ("by
//! view") derives the owners from each node's membership view. Fenced placement derives them from a lease store.
//!
//! | part | purpose |
//! |---|---|
//! | `routing` | carries a request to its key's host: redirects, retries and queues |
//! | `fencing` | decides whether a host may run actors: leases, tokens and permits |
//! | `backups` | protects kept states: stores, confirmations, recovery and expiry |
//! | `handoff` | moves a slot to another host, also while some of its keys are busy |
//! | `activation` | runs one actor: its start, requests, panics, stop and thread |
//! | `host` | the actor that connects these parts |
//!
//! Each part owns its state, and imports no part that is listed below it. `address` and `builder` are the public API,
//! and [`crate::placement`] chooses the owners. That module defines slot, host, offer and placement. The parts share
//! two more terms:
//!
//! - A host's *permit* says whether it may run actors now. That depends on a lease in fenced placement, and on contact
//!   with peers in best-effort placement.
//! - A state is *untouched* if it has never changed since the key's first start.

mod activation;
mod address;
mod backups;
mod builder;
mod clock;
mod fencing;
mod handoff;
mod host;
mod key;
#[cfg(test)]
pub(crate) mod released;
mod reporting;
mod routing;
mod saved_state;
mod slot_table;
mod state_types;
mod turns;

pub use self::activation::context::KeyedContext;
pub use self::address::{Keyed, KeyedActor};
pub use self::builder::KeyedBuilder;
pub use self::builder::fenced::Fenced;
pub(crate) use self::builder::fenced_singleton::FencedCandidate;
pub(crate) use self::fencing::row::Fencing;
pub use self::fencing::token::FencingToken;
pub(crate) use self::host::OnLeave;
pub use self::key::{ActorKey, MAX_KEY, StateOrigin, StopReason};
pub use self::reporting::stats::KeyedStats;
pub(crate) use self::routing::answers::Answers;
pub use self::routing::error::{KeyedError, NotHandled};
