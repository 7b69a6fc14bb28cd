//! Moves a slot from one host to another. The diagram shows the handoff of a slot when its owner leaves:
//!
//! ```text
//!  caller           actor         previous owner                 new owner          new actor
//!    │                │                 │◄── BeforeLeave             │                  │
//!    │                │                 │── withdraws its offer ────►│ slot: Waiting    │
//!    │                │◄── stop(Moved) ─│◄── Release ────────────────│                  │
//!    │◄── results ────│                 │── nothing yet: draining ──►│                  │
//!    │── request ─────┼─────────────────┼───────────────────────────►│ queued           │
//!    │                │── stopped ─────►│ custody: Held              │                  │
//!    │                │                 │── HostUpdate: ask again ──►│                  │
//!    │                │                 │◄── Release ────────────────│                  │
//!    │                │   custody: Sent │── HandoffState ───────────►│                  │
//!    │                │       Confirmed │◄── HostUpdate: received ───│ slot: Open       │
//!    │                │                 │──► the leave continues     │── start ────────►│
//!    │◄── result ─────┼─────────────────┼────────────────────────────┼──────────────────│
//! ```
//!
//! When a host joins, slots move in the same way, starting with the new host's offer. A handoff carries no states: the
//! new owner recovers them from the stores in `backups`. It passes on the slot's *custody*, which shows the new owner
//! that no other host has used the slot since. It also names the actors without a state that `resume_after_move`
//! restarts.
//!
//! 1. **The host list changes.** The host publishes or withdraws its offer. With fenced placement, the host
//!    list in the lease store changes too. Every host then computes the slot's new owner.
//! 2. **The new owner requests the slot** from each host that may have owned it, and queues the requests for
//!    the slot's keys in the meantime.
//! 3. **The old owner drains the slot.** It redirects the requests that have not started, and stops the
//!    slot's actors with the reason `Moved`.
//! 4. **The old owner releases the slot** when the last actor has stopped, or after 50 ms without the actors
//!    that are still busy.
//! 5. **The new owner acknowledges the handoff.** Until then, the old owner can send it again.
//! 6. **The new owner opens the slot,** as soon as no other host can still be running actors in it.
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
