//! Keyed actors (virtual actors): one actor per key in the cluster, started by its first message.
//!
//! Each key belongs to a slot (a shard of keys), and each slot belongs to one of the nodes that host the
//! name. Best-effort placement ("by view") derives the owners from each node's membership view. Fenced
//! placement derives them from a lease store. The diagram shows the handoff of a slot when its
//! owner leaves:
//!
//! ```text
//!  caller           actor         previous owner                 new owner          new actor
//!    │                │                 │◄── BeforeLeave             │                  │
//!    │                │                 │── withdraws its offer ────►│ slot: Waiting    │
//!    │                │◄── stop(Moved) ─│◄── Release ────────────────│                  │
//!    │◄── results ────│                 │── nothing yet: draining ──►│                  │
//!    │── request ─────┼─────────────────┼───────────────────────────►│ queued           │
//!    │                │── saved state ─►│ custody: Held              │                  │
//!    │                │                 │── HostUpdate: ask again ──►│                  │
//!    │                │                 │◄── Release ────────────────│                  │
//!    │                │   custody: Sent │── HandoffState, types ────►│ checks the types │
//!    │                │       Confirmed │◄── HostUpdate: received ───│ slot: Open       │
//!    │                │                 │──► the leave continues     │── restore ──────►│
//!    │◄── result ─────┼─────────────────┼────────────────────────────┼──────────────────│
//! ```
//!
//! When a host joins, slots move in the same way, starting with the new host's offer. At any time one host
//! has custody of a slot's states, and that host counts any that are lost. With `keep_state`, the handoff
//! carries no states, and the new owner recovers them from the stores in `copies`.
//!
//! `placement`, `slot`, `slots` and `lease` contain the rules, without I/O or a clock. `host` is the actor
//! that applies the rules, `activation` runs one application actor, `runner` chooses that actor's thread, and
//! `address` is the caller's side.

mod activation;
mod actor;
mod address;
mod answers;
mod builder;
mod clock;
mod copies;
mod envelope;
mod error;
mod fenced;
mod fenced_singleton;
mod host;
mod hosts;
mod keeping;
mod key;
mod late_state;
mod lease;
mod messages;
mod permit;
mod placement;
mod pump;
#[cfg(test)]
pub(crate) mod released;
mod reporter;
mod row;
mod runner;
mod slot;
mod slot_table;
mod slots;
mod state_types;
mod stats;
mod turns;
mod workers;

pub use self::address::{Keyed, KeyedActor};
pub(crate) use self::answers::Answers;
pub use self::builder::KeyedBuilder;
pub use self::error::{KeyedError, NotHandled};
pub use self::fenced::Fenced;
pub(crate) use self::fenced_singleton::FencedCandidate;
pub(crate) use self::host::OnLeave;
pub use self::key::{ActorKey, FencingToken, MAX_KEY, StateOrigin, StopReason};
pub(crate) use self::placement::{SLOTS, hash, slot_of, weight};
pub(crate) use self::row::Fencing;
pub use self::stats::KeyedStats;
