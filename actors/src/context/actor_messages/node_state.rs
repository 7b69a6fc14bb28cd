//! Messages for the NodeState actor, which owns the member table and applies the membership rules to it.

use std::net::IpAddr;

use bytes::Bytes;
use memberlist_protocol::membership::{Evidence, Exit, Name, NodeId, Tags};
use memberlist_protocol::wire::message::{Alive, Dead, Suspect};
use memberlist_protocol::wire::state::{OwnBytes, Refusal, State};

use crate::public_types::UpdateError;
use crate::runtime::inbox::{Item, Named, messages};
use crate::runtime::{Inbox, ResponseSender};

use super::{Addressed, Mailboxes, PushPull};

messages! {
    /// A message to NodeState. The string before each variant is its name in traces and fail points.
    ToState => state;

    /// Delivers an alive message that `Transport` received.
    ///
    /// `FailureDetector` also sends this message when a second node tries to use the name of an existing
    /// member. In that case, `answered` reports that the second node has responded to a probe.
    "alive" Alive { alive: Box<Alive>, answered: bool },
    /// Delivers a message that reports a member as suspect. Sent by `Transport`.
    "suspect" Suspect(Box<Suspect>),
    /// Delivers a message that reports a member as dead or as having left. Sent by `Transport`.
    "dead" Dead(Box<Dead>),
    /// Reports that a member did not respond to a probe. Sent by `FailureDetector`.
    "accuse" Accuse(Box<FailedProbe>),
    /// Requests an anti-entropy exchange with the named member.
    ///
    /// `FailureDetector` sends this message when two consecutive probes return a membership digest that
    /// differs from the local digest. An update that is still spreading would explain such a difference. So
    /// the message is not sent if this node or either probed member has recently received a membership
    /// update.
    "differs" DigestDiffers(Name),
    /// Requests this node's full membership state in encoded form. Sent by a task that handles a push/pull
    /// stream.
    "give" OwnState { join: bool, responder: ResponseSender<OwnBytes> },
    /// Merges the membership state that a peer sent on an outgoing stream, and responds with the peer's ID.
    /// `admitted` is true if the application has admitted the peer. `millis` is the peer's response time in
    /// milliseconds.
    "merge" Merge {
        peer: Box<State>,
        admitted: bool,
        purpose: PushPull,
        millis: u32,
        responder: ResponseSender<Result<NodeId, Refusal>>
    },
    /// Merges the membership state that a peer sent on an incoming stream, and responds with this node's
    /// state. If the peer has yet to confirm its join, the merge is deferred until `MergeJoiner` arrives.
    "exchange" PushPull { peer: Box<State>, admitted: bool, responder: ResponseSender<Result<OwnBytes, Refusal>> },
    /// Merges the membership state of a joining node after that node has confirmed the join. Sent by the task
    /// that serves the incoming stream.
    "welcome" MergeJoiner { peer: Box<State>, admitted: bool },
    /// Delivers the application's decision on whether to admit a new member. `newcomer` holds the member's name and
    /// the number of the request. Sent by `Delegates`.
    "admitted" Admitted { newcomer: Box<(Name, u64)>, verdict: Result<(), String> },
    /// Changes this node's tags, metadata or address. Sent by the `Cluster` handle, or by the task that
    /// watches for address changes.
    "update" Update { update: Box<OwnUpdate>, responder: ResponseSender<Result<(), UpdateError>> },
    /// Publishes the phase that the node's intake reports, and then responds.
    "phase" PublishPhase { responder: ResponseSender<()> },
    /// Marks a dead member as having left the cluster. Sent by the `Cluster` handle.
    "force_leave" ForceLeave { name: Box<str>, responder: ResponseSender<Result<(), UpdateError>> },
    /// If this node has left the cluster, makes the node an active member again under a new instance ID. Sent
    /// when the node starts a join.
    "rejoin" Rejoin { responder: ResponseSender<()> },
    /// Makes this node leave the cluster, and responds with the encoded leave message. Sent by the `Cluster`
    /// handle.
    "leave" Leave { responder: ResponseSender<Bytes> },
}

/// A change to this node's member record. Fields that are `None` are left unchanged.
#[derive(Default)]
pub(crate) struct OwnUpdate {
    pub(crate) tags: Option<Tags>,
    /// Single tags to set, or to remove if they have no value.
    pub(crate) tag_changes: Vec<(String, Option<String>)>,
    pub(crate) meta: Option<Bytes>,
    pub(crate) ip: Option<IpAddr>,
    /// Begins or ends an operator's drain.
    pub(crate) drain: Option<bool>,
}

/// A failed probe, which makes this node suspect a member.
pub(crate) struct FailedProbe {
    pub(crate) id: NodeId,
    pub(crate) incarnation: u32,
    pub(crate) evidence: Evidence,
    /// Further evidence that the member's process has exited, if the probe found its port closed.
    pub(crate) exit: Option<Exit>,
    /// The start time of the probe.
    pub(crate) probed: std::time::Instant,
}

impl Item for ToState {
    fn weight(&self) -> usize {
        match self {
            Self::Alive { alive, .. } => {
                alive.id.name().len() + alive.meta.len() + alive.tags.as_bytes().len()
            }
            Self::Suspect(suspect) => suspect.id.name().len() + suspect.from.len(),
            Self::Dead(dead) => dead.id.name().len() + dead.from.len() + dead.by.len(),
            _ => 0,
        }
    }
}
