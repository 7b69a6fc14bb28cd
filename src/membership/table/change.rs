//! Decisions, the changes that they make, and the reasons for which a message is dropped.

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
    /// The reason for which an update was dropped.
    #[derive(Debug)]
    UpdateDropReason {
        /// It was known already, or a newer one is.
        Stale "stale",
        /// It is about a node that is not in the table.
        Unknown "unknown_member",
        /// It is about an instance that has been replaced.
        OtherRun "other_run",
        /// It is an old update of an instance that was replaced, or of a member that was forgotten.
        Tombstone "tombstone",
        /// Its incarnation is too far above the known one to be genuine.
        IncarnationStep "incarnation_step",
        /// Its address cannot be one host's.
        Address "address",
        /// Its address is outside the networks that are allowed.
        NotAllowed "not_allowed_member",
        /// Its versions are invalid.
        Versions "versions",
        /// Its node and this one do not understand each other's versions.
        Incompatible "incompatible",
        /// The table is full of members that are present.
        TableFull "table_full",
        /// This node is leaving, and sends no more updates about itself.
        Leaving "leaving",
        /// Another instance of the same name is present, at another address.
        NameTaken "name_taken",
        /// Too many full states wait to be merged.
        Merging "merging",
        /// The application is being asked about the newcomer already.
        Asked "asked",
        /// The application has refused the newcomer.
        Vetoed "vetoed",
        /// The application is being asked about too many newcomers already.
        GateCrowded "gate_crowded",
        /// It is an accusation by a member that counts as gone itself.
        Accuser "accuser",
    }
}

/// The reason for which a member was not declared to have left.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ForceLeaveError {
    /// No member has that name.
    #[error("no member has that name")]
    Unknown,
    /// The member is alive, still has time to refute, or is this node itself.
    #[error("the member has not been declared dead; stop it, and retry when it is dead")]
    StillAlive,
    /// This node has left, and can declare nothing.
    #[error("this node has left the cluster; use another node")]
    Leaving,
}

crate::debug_as_display!(ForceLeaveError);

/// A change of a member, which is reported to the application as an event.
#[derive(Clone, Debug)]
pub enum Change {
    /// A member is new, or is back.
    Joined(Arc<Member>),
    /// A member has changed its tags, metadata, versions or address.
    Updated {
        /// The record now.
        member: Arc<Member>,
        /// The record before.
        before: Arc<Member>,
    },
    /// A member was accused; or, with [`Evidence::Silent`], a suspect is unreachable.
    Suspected {
        /// The record now.
        member: Arc<Member>,
        /// The accuser, and its evidence.
        why: Accusation,
    },
    /// A member has refuted an accusation.
    Refuted(Arc<Member>),
    /// A member left, or was declared to have left.
    Left {
        /// The record now.
        member: Arc<Member>,
        /// The message that said so.
        why: Accusation,
    },
    /// A member is dead.
    Dead {
        /// The record now.
        member: Arc<Member>,
        /// The message that said so.
        why: Accusation,
    },
    /// A member was forgotten.
    Reaped(NodeId),
    /// Another instance claims a member's name.
    Conflict {
        /// The member that keeps it.
        kept: Arc<Member>,
        /// The address of the other instance.
        other: SocketAddr,
    },
}

/// A decision: what a message will change. It is a value; nothing has changed yet.
#[derive(Debug, Default)]
pub struct Decision {
    pub(super) put: Option<Arc<Member>>,
    pub(super) evict: Option<Name>,
    pub(super) suspicion: SuspicionChange,
    pub(super) tombstone: Option<(NodeId, u32)>,
    /// Whether this node leaves (true) or comes back (false).
    pub(super) leaving: Option<bool>,
    pub(super) rate_limited: Option<RateLimited>,
    /// Another instance's claim to the name of a present member, and how long it is kept.
    pub(super) claim: Option<(Box<Alive>, Duration)>,
    pub(super) changes: SmallVec<[Change; 2]>,
    pub(super) broadcast: Option<(Name, Message)>,
    pub(super) send: Option<(SocketAddr, u64, Message)>,
    pub(super) refuted: bool,
    /// Whether the refuted message declared this node dead.
    pub(super) death_refuted: bool,
    /// A death that another node reports of a member that is alive here.
    pub(super) unconfirmed: Option<(Name, UnconfirmedDeath)>,
    /// A change of a probation.
    pub(super) flap: Option<flap_damping::ProbationChange>,
    /// Whether the member is declared dead for too many accusations, although it refuted each.
    pub(super) flapping: bool,
}

impl Decision {
    /// The member that the decision admits: it is new, comes back, or moves to another address.
    pub fn introduces(&self) -> Option<&Arc<Member>> {
        self.changes.iter().find_map(|change| match change {
            Change::Joined(member) => Some(member),
            Change::Updated { member, before } if member.addr != before.addr => Some(member),
            _ => None,
        })
    }

    /// Whether the decision refutes an accusation against this node.
    pub fn refutes(&self) -> bool {
        self.refuted
    }

    /// The same decision, without the broadcast that a member has joined.
    #[must_use]
    pub fn without_joins(mut self) -> Self {
        if matches!(self.changes[..], [Change::Joined(_)]) {
            self.broadcast = None;
        }
        self
    }
}

/// A rate-limited message about a name.
#[derive(Debug)]
pub(super) enum RateLimited {
    /// A report of a name conflict.
    Conflict(Name),
    /// An answer to a node with an outdated state.
    Answer(Name),
}

#[derive(Debug, Default)]
pub(super) enum SuspicionChange {
    #[default]
    Keep,
    Start(Box<RunningSuspicion>),
    Confirm(Name, SmallVec<[(Name, Evidence); 1]>),
    End,
}

pub(super) type RuleResult = Result<Decision, UpdateDropReason>;
