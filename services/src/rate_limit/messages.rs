//! The requests between the replicas of a rate limiter. They carry durations, so the replicas' clocks do not matter.

use std::time::Duration;

use actix::Message;
use actix_memberlist::PeerMessage;
use serde::{Deserialize, Serialize};

use super::gcra::{Limit, Nanos};
use super::table::{Debt, KeyId};

/// Asks the owner of a key's slot to decide and count a request.
#[derive(Clone, Copy, PeerMessage, Serialize, Deserialize)]
#[peer_message(library, kind = "services.rate-limit.check/1")]
pub(super) struct Check {
    pub(super) slot: u16,
    pub(super) key: KeyId,
    pub(super) cost: u32,
    /// Set if the previous owner has named the receiver, which may not know yet that it owns the slot.
    pub(super) is_redirected: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Checked {
    Allowed {
        remaining: u32,
    },
    Refused {
        remaining: u32,
        retry_after: Duration,
        /// The key's usage under the owner's `limit`, with which the sender can repeat the refusal itself.
        debt: Nanos,
        limit: Limit,
    },
    /// The name of the node that owns the slot.
    Elsewhere(String),
    /// The receiver's limiter has been dropped.
    Gone,
}

impl Message for Check {
    type Result = Checked;
}

/// The time after which the receiver no longer handles a [`Transfer`].
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// Passes debts to the owner of their slots. The result is false if the receiver's limiter is closing.
#[derive(PeerMessage, Serialize, Deserialize)]
#[peer_message(library, kind = "services.rate-limit.transfer/1")]
pub(super) struct Transfer {
    pub(super) limit: Limit,
    pub(super) slots: Vec<SlotTransfer>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SlotTransfer {
    pub(super) slot: u16,
    /// Total usage, of which the receiver keeps the maximum with its own record.
    pub(super) debts: Vec<Debt>,
    /// Usage that the sender has allowed without the owner, which the receiver adds to its own record.
    pub(super) charges: Vec<Debt>,
}

impl Transfer {
    /// The receiver does no work for an empty transfer.
    pub(super) fn empty(limit: Limit) -> Self {
        Self { limit, slots: Vec::new() }
    }
}

impl Message for Transfer {
    type Result = bool;
}

/// Makes a replica forget all that it knows of a key.
#[derive(Clone, Copy, PeerMessage, Serialize, Deserialize)]
#[peer_message(library, kind = "services.rate-limit.reset/1")]
pub(super) struct Reset {
    pub(super) slot: u16,
    pub(super) key: KeyId,
}

impl Message for Reset {
    type Result = ();
}
