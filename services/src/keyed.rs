//! Keyed actors: one actor for each key in the cluster, started by its first message.
//!
//! A key belongs to a slot, and a slot to one of the nodes that host the name. Which nodes these are
//! follows from each node's view, or from a register.
//!
//! ```text
//!   address: ask ──► host of the slot ──► queue of the key ──► activation ──► the program's actor
//!                     │         ▲
//!                     │         └── placement: by the view (hosts), or by the register (lease)
//!                     └── slots: who had it before? ◄── Release ──► other hosts
//! ```
//!
//! `placement`, `slot`, `slots` and `lease` are rules without I/O or a clock; `host` is the actor that follows
//! them.

mod activation;
mod actor;
mod address;
mod answers;
mod builder;
mod clock;
mod error;
mod host;
mod hosts;
mod job;
mod key;
mod lease;
mod letter;
mod messages;
mod numbered;
mod placement;
mod row;
mod slot;
mod slots;
mod stats;

pub use self::address::{Keyed, KeyedActor};
pub(crate) use self::answers::Answers;
pub use self::builder::KeyedBuilder;
pub use self::error::{KeyedError, NotHandled};
pub use self::key::{Key, MAX_KEY, StopReason, Term};
pub use self::numbered::Numbered;
pub use self::stats::KeyedStats;
