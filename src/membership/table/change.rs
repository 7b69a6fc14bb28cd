//! Decisions, the membership changes that they produce, and the reasons for dropping a message.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;

use super::suspicions::RunningSuspicion;
use crate::membership::table::flap_damping;
use crate::membership::table::unconfirmed::UnconfirmedDeath;
use crate::membership::{Accusation, Evidence, Member, Name, NodeId};
use crate::util::reasons::reasons;
use crate::wire::message::{Alive, Message};

reasons! {
    /// The reason why a membership update was dropped.
    #[derive(Debug)]
    UpdateDropReason {
        /// The update is a duplicate, or a newer update is known.
        Stale "stale",
        /// The update is about a node that is not in the table.
        Unknown "unknown_member",
        /// The update is about a different instance of the member, such as the instance from before a
        /// restart.
        OtherRun "other_run",
        /// The update is about a member that was replaced or removed. The update is no newer than that
        /// member's tombstone.
        Tombstone "tombstone",
        /// The incarnation in the update is implausibly far above the member's known incarnation.
        IncarnationStep "incarnation_step",
        /// The member address in the update is not a usable unicast address.
        Address "address",
        /// The member address in the update is outside the allowed networks.
        NotAllowed "not_allowed_member",
        /// The protocol version range in the update is invalid.
        Versions "versions",
        /// The node's protocol versions are incompatible with the local node's, or are too old.
        Incompatible "incompatible",
        /// The table is full and has no dead or left member to evict.
        TableFull "table_full",
        /// The local node is leaving and sends no more updates about itself.
        Leaving "leaving",
        /// An alive or suspect member at a different address already uses this name.
        NameTaken "name_taken",
        /// Too many push/pull states are waiting to be merged.
        Merging "merging",
        /// An admission request for the joining node is already pending.
        Asked "asked",
        /// The application rejected the joining node.
        Vetoed "vetoed",
        /// Too many admission requests are pending.
        GateCrowded "gate_crowded",
        /// The suspect or dead message comes from a member that is itself dead or has left.
        Accuser "accuser",
    }
}

/// The reason why a member could not be marked as left.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ForceLeaveError {
    /// No member has the given name.
    #[error("no member has that name")]
    Unknown,
    /// The member is alive or suspect, or is the local node.
    #[error("the member has not been declared dead; stop it, and retry when it is dead")]
    StillAlive,
    /// The local node has left the cluster.
    #[error("this node has left the cluster; use another node")]
    Leaving,
}

crate::debug_as_display!(ForceLeaveError);

/// A membership change, which is reported to the application as an event.
#[derive(Clone, Debug)]
pub enum Change {
    /// A new member joined, or a dead or left member returned.
    Joined(Arc<Member>),
    /// A member changed its tags, metadata, versions or address.
    Updated {
        /// The member's record after the update.
        member: Arc<Member>,
        /// The member's record before the update.
        before: Arc<Member>,
    },
    /// A member became suspect. This change is also reported, with [`Evidence::Silent`], when a suspect's
    /// host is found to be unreachable.
    Suspected {
        /// The member's record after it became suspect.
        member: Arc<Member>,
        /// The node that suspects the member, and its evidence.
        why: Accusation,
    },
    /// A member refuted a suspicion.
    Refuted(Arc<Member>),
    /// A member left gracefully, or an operator marked it as left.
    Left {
        /// The member's record after it left.
        member: Arc<Member>,
        /// The node that reported the member's departure, and the evidence for that report.
        why: Accusation,
    },
    /// A member was declared dead.
    Dead {
        /// The member's record after it was declared dead.
        member: Arc<Member>,
        /// The node that reported the member as dead, and the evidence for that report.
        why: Accusation,
    },
    /// A dead or left member was removed from the table.
    Reaped(NodeId),
    /// Another node is trying to use the name of an existing member.
    Conflict {
        /// The existing member, which keeps the contested name.
        kept: Arc<Member>,
        /// The address of the node that is trying to use the same name.
        other: SocketAddr,
    },
}

/// The changes that handling a message would make to the membership table. The table does not change until
/// the decision is passed to [`Members::carry_out`](super::Members::carry_out).
#[derive(Debug, Default)]
pub struct Decision {
    /// The record to insert, which replaces any record with the same name.
    pub(super) put: Option<Arc<Member>>,
    /// The name of the record to remove.
    pub(super) evict: Option<Name>,
    pub(super) suspicion: SuspicionChange,
    /// The instance that gets a tombstone, and its last incarnation.
    pub(super) tombstone: Option<(NodeId, u32)>,
    /// `Some(true)` if the local node leaves, and `Some(false)` if it rejoins.
    pub(super) leaving: Option<bool>,
    /// The rate limit that this decision counts against.
    pub(super) rate_limited: Option<RateLimited>,
    /// The alive message of a node that wants to join under an existing member's name, and how long to
    /// remember that message.
    pub(super) claim: Option<(Box<Alive>, Duration)>,
    /// The events to publish.
    pub(super) changes: SmallVec<Change, 2>,
    /// The name of a member, and the update about it to broadcast.
    pub(super) broadcast: Option<(Name, Message)>,
    /// A message for a single node, after that node's address and instance number.
    pub(super) send: Option<(SocketAddr, u64, Message)>,
    /// Whether this decision refutes a message about the local node.
    pub(super) refuted: bool,
    /// Whether this decision refutes a message that declared the local node dead. `false` if the message only
    /// declared it suspect.
    pub(super) death_refuted: bool,
    /// A peer's report that a member is dead, although the member is alive in this table.
    pub(super) unconfirmed: Option<(Name, UnconfirmedDeath)>,
    /// A change to a member's flap damping state.
    pub(super) flap: Option<flap_damping::ProbationChange>,
    /// Whether the member is being declared dead for flapping. A flapping member refuted each suspicion, but
    /// was suspected too often.
    pub(super) flapping: bool,
}

impl Decision {
    /// Creates a decision that only sends `message` to the instance `run` at `addr`.
    pub(super) fn send_to(addr: SocketAddr, run: u64, message: Message) -> Self {
        Self { send: Some((addr, run, message)), ..Self::default() }
    }

    /// Returns the member that this decision would admit: a new member, a returning member, or a member with
    /// a new address.
    pub fn introduces(&self) -> Option<&Arc<Member>> {
        self.changes.iter().find_map(|change| match change {
            Change::Joined(member) => Some(member),
            Change::Updated { member, before } if member.addr != before.addr => Some(member),
            _ => None,
        })
    }

    /// Returns `true` if this decision refutes a suspect or dead message about the local node.
    pub fn refutes(&self) -> bool {
        self.refuted
    }

    /// Returns this decision without its broadcast if the decision only adds a member. Any other decision is
    /// returned unchanged.
    #[must_use]
    pub fn without_joins(mut self) -> Self {
        if matches!(self.changes[..], [Change::Joined(_)]) {
            self.broadcast = None;
        }
        self
    }
}

/// Identifies the rate limit that applies to a conflict report or a correction. Each of these two categories
/// is limited separately for each member name.
#[derive(Debug)]
pub(super) enum RateLimited {
    /// A report of a name conflict.
    Conflict(Name),
    /// A correction sent to a node with outdated state.
    Answer(Name),
}

/// The effect of a decision on a member's suspicion.
#[derive(Debug, Default)]
pub(super) enum SuspicionChange {
    #[default]
    Keep,
    /// Starts a suspicion of the member in [`Decision::put`].
    Start(Box<RunningSuspicion>),
    /// Adds confirmations to the suspicion of the named member.
    Confirm(Name, Confirmations),
    /// Ends any suspicion of the member in [`Decision::put`].
    End,
}

/// The names of the members that confirm a suspicion, each with its evidence.
pub(super) type Confirmations = SmallVec<(Name, Evidence), 1>;

/// The result of a rule: a decision to apply, or the reason for dropping the message.
pub(super) type RuleResult = Result<Decision, UpdateDropReason>;
