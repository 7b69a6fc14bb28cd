//! The copies of the states that `keep_state` protects.
//!
//! Each hosting node has one [`Store`] for each name. It holds the slots that the node owns, and backups of
//! slots that other nodes own. A store responds on the node's thread, and outlives restarts of its host.
//!
//! ```text
//!  actor      owner's store       backup's store      other stores      new owner
//!    │── change ──►│                    │                   │               │
//!    │             │── Apply ──────────►│                   │               │
//!    │   response ◄│◄── Stored ─────────│                   │               │
//!    ╳             ╳  crash or handoff  │◄── Claim: epoch ──┼◄──────────────│
//!                                       │── history, states ┼──────────────►│ opens the slot
//!                                       │◄── Replace ───────┼───────────────│
//!                                       │                   │◄── Retire ────│
//! ```
//!
//! The placement and the handoff decide who may run a slot's actors. This module decides only which states
//! the actors start from. It keeps three rules:
//!
//! - A response leaves only when two stores have every change that the response could reveal.
//! - A store that has answered a claim refuses older epochs, so a former owner can acknowledge nothing more.
//! - A store gives up a copy only for one whose history covers it.

mod copy;
pub(super) mod history;
pub(super) mod messages;
pub(super) mod recovery;
pub(super) mod server;
pub(super) mod store;
