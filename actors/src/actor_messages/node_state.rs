//! Messages for the NodeState actor.

use std::net::IpAddr;

use bytes::Bytes;
use memberlist_protocol::membership::{Evidence, Name, NodeId, Tags};
use memberlist_protocol::wire::message::{Alive, Dead, Suspect};
use memberlist_protocol::wire::state::{OwnBytes, Refusal, State};

use crate::public_types::UpdateError;
use crate::runtime::inbox::{Item, Named, messages};
use crate::runtime::{Inbox, Reply};

use super::{Addressed, Mailboxes, PushPull};

messages! {
    /// A message to NodeState.
    ToState => state;

    /// From Transport: an alive message. FailureDetector also sends this message, with `answered` set, when a
    /// node that claims a member's name has answered a probe.
    "alive" Alive { alive: Box<Alive>, answered: bool },
    /// From Transport: a suspect message.
    "suspect" Suspect(Box<Suspect>),
    /// From Transport: a dead message or a leave message.
    "dead" Dead(Box<Dead>),
    /// From FailureDetector: a member did not answer a probe.
    "accuse" Accuse(Box<FailedProbe>),
    /// From FailureDetector: start anti-entropy with this member. Its membership digest differs from this
    /// node's, as did the digest of the previously probed member, although none of the three nodes has
    /// received a recent update.
    "differs" DigestDiffers(Name),
    /// From a stream: return the node's own full state.
    "give" OwnState { join: bool, reply: Reply<OwnBytes> },
    /// From a stream that this node dialled: merge the peer's state, then reply with the peer's identity.
    /// `admitted` is set if the application has admitted the peer. `millis` is how long the peer took to
    /// answer.
    "merge" Merge {
        peer: Box<State>,
        admitted: bool,
        why: PushPull,
        millis: u32,
        reply: Reply<Result<NodeId, Refusal>>
    },
    /// From a stream that a peer dialled: return this node's state and merge the peer's state. For a
    /// tentative join, the merge is deferred until `MergeJoiner`.
    "exchange" PushPull { peer: Box<State>, admitted: bool, reply: Reply<Result<OwnBytes, Refusal>> },
    /// From a stream that a joining node dialled: merge that node's state, because it has confirmed the join.
    "welcome" MergeJoiner { peer: Box<State>, admitted: bool },
    /// From Delegates: the application's decision about a new member.
    "admitted" Admitted { newcomer: Box<(Name, u64)>, verdict: Result<(), String> },
    /// From the handle or the address watcher: change this node's tags, metadata or address.
    "update" Update { update: Box<OwnUpdate>, reply: Reply<Result<(), UpdateError>> },
    /// From the handle: mark a dead member as having left.
    "force_leave" ForceLeave { name: Box<str>, reply: Reply<Result<(), UpdateError>> },
    /// From a join: if this node has left, rejoin as a new instance.
    "rejoin" Rejoin { reply: Reply<()> },
    /// From the handle: leave the cluster. The reply is the encoded leave message.
    "leave" Leave { reply: Reply<Bytes> },
}

/// A change to this node's member record. Fields that are `None` are left unchanged.
#[derive(Default)]
pub(crate) struct OwnUpdate {
    pub(crate) tags: Option<Tags>,
    pub(crate) meta: Option<Bytes>,
    pub(crate) ip: Option<IpAddr>,
}

/// A failed probe, which makes this node suspect a member.
pub(crate) struct FailedProbe {
    pub(crate) id: NodeId,
    pub(crate) incarnation: u32,
    pub(crate) evidence: Evidence,
    /// The start time of the probe.
    pub(crate) probed: std::time::Instant,
}

impl Item for ToState {
    fn weight(&self) -> usize {
        match self {
            Self::Alive { alive: m, .. } => m.id.name().len() + m.meta.len() + m.tags.as_bytes().len(),
            Self::Suspect(m) => m.id.name().len() + m.from.len(),
            Self::Dead(m) => m.id.name().len() + m.from.len() + m.by.len(),
            _ => 0,
        }
    }
}
