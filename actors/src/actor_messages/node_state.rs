//! The messages to NodeState.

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

    /// From Transport: an alive message. From FailureDetector: the node that claims a member's name
    /// has `answered` a probe.
    "alive" Alive { alive: Box<Alive>, answered: bool },
    /// From Transport: a suspicion.
    "suspect" Suspect(Box<Suspect>),
    /// From Transport: a declaration that a member is dead, or a leave message.
    "dead" Dead(Box<Dead>),
    /// From FailureDetector: a member did not answer a probe.
    "accuse" Accuse(Box<FailedProbe>),
    /// From FailureDetector: this member's digest of the present members differs from this node's,
    /// as did that of the member probed before, and none of the three has received an update for a
    /// while. This starts anti-entropy.
    "differs" DigestDiffers(Name),
    /// From a stream: return the node's own full state.
    "give" OwnState { join: bool, reply: Reply<OwnBytes> },
    /// From a stream that this node dialled: merge the peer's state, then reply with the peer's
    /// identity. `admitted`: the application has admitted the peer itself. `millis`: the time that
    /// the answer has taken.
    "merge" Merge {
        peer: Box<State>,
        admitted: bool,
        why: PushPull,
        millis: u32,
        reply: Reply<Result<NodeId, Refusal>>
    },
    /// From a stream that a peer dialled: return the node's own state, and merge the peer's, unless
    /// the peer's join is tentative: then it follows as `MergeJoiner`.
    "exchange" PushPull { peer: Box<State>, admitted: bool, reply: Reply<Result<OwnBytes, Refusal>> },
    /// From a stream that a joiner dialled: it has merged this node's state, and its own is now to
    /// be merged here.
    "welcome" MergeJoiner { peer: Box<State>, admitted: bool },
    /// From Delegates: the application's verdict on a newcomer.
    "admitted" Admitted { newcomer: Box<(Name, u64)>, verdict: Result<(), String> },
    /// From the handle, or from the watch on the host's addresses: change this node's tags,
    /// metadata or address.
    "update" Update { update: Box<OwnUpdate>, reply: Reply<Result<(), UpdateError>> },
    /// From the handle: declare that a dead member has left.
    "force_leave" ForceLeave { name: Box<str>, reply: Reply<Result<(), UpdateError>> },
    /// From a join: if this node has left, it comes back as a new instance.
    "rejoin" Rejoin { reply: Reply<()> },
    /// From the handle: leave the cluster. The reply is the encoded leave message.
    "leave" Leave { reply: Reply<Bytes> },
}

/// A change of this node's own record. A field without a value stays as it is.
#[derive(Default)]
pub(crate) struct OwnUpdate {
    pub(crate) tags: Option<Tags>,
    pub(crate) meta: Option<Bytes>,
    pub(crate) ip: Option<IpAddr>,
}

/// A probe that failed, by which this node accuses a member.
pub(crate) struct FailedProbe {
    pub(crate) id: NodeId,
    pub(crate) incarnation: u32,
    pub(crate) evidence: Evidence,
    /// The start of the probe.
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
