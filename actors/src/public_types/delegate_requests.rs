//! Requests from a node to the application's actors.
//!
//! Each request is a message with a deadline, so application code never runs on the node's thread. If there
//! is no response, the node uses a safe default.

use std::net::SocketAddr;
use std::sync::Arc;

use actix::{Actor, Context, Handler, Message};
use bytes::Bytes;
use memberlist_protocol::membership::{Member, NodeId};

/// Asks the application whether to admit a member; see
/// [`ClusterBuilder::admit`](crate::ClusterBuilder::admit).
///
/// Respond within [`Config::question_timeout`](crate::Config::question_timeout). A missing or late response
/// is treated as a rejection. The rejected node receives the reason, truncated to 200 characters.
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<(), String>")]
#[non_exhaustive]
pub enum Admit {
    /// Asks whether to admit a member that is new, has returned after dying or leaving, or has changed its
    /// address.
    ///
    /// While the node waits for the response, only updates about this member are delayed. A rejection lasts
    /// for one minute, or until the member returns with a higher incarnation number. A rejection affects only
    /// this node's view, because each node asks its own application. Later changes to an admitted member,
    /// such as new tags, do not require admission.
    Member(Arc<Member>),
    /// Asks whether to allow a join between this node and another node. Both nodes ask their applications,
    /// and the join is cancelled if either application rejects it. The request is sent for every join, even
    /// if the joining node is already a member.
    ///
    /// With [`Wire::HashiCorp`](crate::Wire::HashiCorp), only the seed's rejection keeps the two sides apart.
    Merge {
        /// The address of the other node.
        from: SocketAddr,
        /// All members that the other node knows. The first element is the other node itself.
        members: Vec<Arc<Member>>,
    },
}

/// Asks a [`SharedState`] actor for its state, at each push/pull. If the actor does not respond or its state
/// is empty, the state is not sent to the peer. Prefer [`Shared`](crate::shared_values::Shared).
#[derive(Message, Clone, Copy, Debug, PartialEq, Eq)]
#[rtype(result = "Bytes")]
pub struct Export {
    /// Whether the push/pull is part of a join.
    pub joining: bool,
}

/// Delivers a peer's state to a [`SharedState`] actor. Prefer [`Shared`](crate::shared_values::Shared).
///
/// States arrive repeatedly and in any order, so merging must be commutative, associative and idempotent.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct Merge {
    /// The peer that sent the state.
    pub from: NodeId,
    /// Whether the push/pull is part of a join.
    pub joining: bool,
    /// The peer's response to [`Export`]. It is never empty.
    pub state: Bytes,
}

/// An actor whose state is exchanged with peers at each join, and about once per
/// [`Config::push_pull_interval`](crate::Config::push_pull_interval).
///
/// Prefer a [`SharedMap`](crate::SharedMap), or [`Shared`](crate::shared_values::Shared) for a custom CRDT.
///
/// ```
/// use actix::prelude::*;
/// use actix_memberlist::{Export, Merge, SharedState};
/// use bytes::Bytes;
///
/// /// The highest number that any node has seen.
/// struct Highest(u8);
///
/// impl Actor for Highest {
///     type Context = Context<Self>;
/// }
/// impl Handler<Export> for Highest {
///     type Result = MessageResult<Export>;
///     fn handle(&mut self, _: Export, _: &mut Context<Self>) -> Self::Result {
///         MessageResult(Bytes::from(vec![self.0]))
///     }
/// }
/// impl Handler<Merge> for Highest {
///     type Result = ();
///     fn handle(&mut self, m: Merge, _: &mut Context<Self>) {
///         self.0 = self.0.max(m.state.first().copied().unwrap_or(0));
///     }
/// }
/// impl SharedState for Highest {
///     const KEY: &'static str = "highest/1";
/// }
/// ```
pub trait SharedState: Actor<Context = Context<Self>> + Handler<Export> + Handler<Merge> {
    /// The name of the state on the wire. The name must be the same on all nodes. It must be 1 to 255 bytes
    /// long, and the length is checked at compile time.
    ///
    /// A node exchanges at most 64 shared states, each under its own key. Further states are dropped and
    /// counted.
    const KEY: &'static str;
}
