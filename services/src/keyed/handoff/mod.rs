//! Moves a slot from one host to another. The diagram shows the handoff of a slot when its owner leaves:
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
//! carries no states, and the new owner recovers them from the stores in `backups`.

pub(super) mod busy_keys;
pub(super) mod by_view;
pub(super) mod last_host;
pub(super) mod leaving;
pub(super) mod messages;
pub(super) mod partitions;
pub(super) mod protocol;
pub(super) mod slot;
pub(super) mod slots;
