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
//! When a host joins, slots move in the same way, starting with the new host's offer. At any time one host has
//! *custody* of a slot's saved states: that host is responsible for them, and counts any that are lost. With
//! `keep_state`, the handoff carries no states, and the new owner recovers them from the stores in `backups`.
//!
//! When a host joins or leaves, each affected slot moves from its old owner to a new owner in these steps:
//!
//! 1. **The host list changes.** The host publishes or withdraws its offer. With fenced placement, the host
//!    list in the lease store changes too. Every host then computes the slot's new owner.
//! 2. **The new owner requests the slot** from each host that may have owned it, and queues the requests for
//!    the slot's keys in the meantime.
//! 3. **The old owner drains the slot.** It redirects the requests that have not started, and stops the
//!    slot's actors with the reason `Moved`. The `save` function of `hand_over` captures each actor's state.
//! 4. **The old owner releases the slot** when the last actor has stopped, or after 50 ms without the actors
//!    that are still busy. It sends the saved states with descriptions of their types.
//! 5. **The new owner acknowledges the states,** and drops any state that it cannot read. Until the
//!    acknowledgement arrives, the old owner remains responsible for the states, and can send them again.
//! 6. **The new owner opens the slot,** as soon as no other host can still be running actors in it. The new
//!    actors start on their first request.
//!
//! After a crash, the old owner cannot respond, so steps 3 to 5 are skipped.

pub(super) mod busy_keys;
pub(super) mod by_view;
pub(super) mod last_host;
pub(super) mod leaving;
pub(super) mod messages;
pub(super) mod partitions;
pub(super) mod paths;
pub(super) mod protocol;
pub(super) mod slot;
pub(super) mod slots;
