//! The questions that a node asks the program's actors. Each is a message with a deadline, so that the program's code
//! does not run in the node. Without an answer the node does what is safe.

use std::net::SocketAddr;
use std::sync::Arc;

use actix::{Actor, Context, Handler, Message};
use bytes::Bytes;
use memberlist_protocol::membership::{Member, NodeId};

/// A request to admit a member. The answer is due within [`Config::question_timeout`](crate::Config::question_timeout); no
/// answer, or a late one, is a refusal. The other node gets the reason of a refusal, cut to 200 characters.
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<(), String>")]
#[non_exhaustive]
pub enum Admit {
    /// A member with a new name, one that comes back from dead or left, or one that has moved to another address.
    /// Only the updates about this member wait for the answer. A refusal holds for a minute, or until the member
    /// comes back with a higher incarnation. It keeps the member out of this node's view only: each node asks its own
    /// application. Later changes of an admitted member, such as new tags, are events and not asked about.
    Member(Arc<Member>),
    /// A join, on both sides of it. A refusal by either side cancels the join on both. A joining node is asked about
    /// at each join, also as a member.
    Merge {
        /// The address of the other side.
        from: SocketAddr,
        /// All members that it knows, the node itself first.
        members: Vec<Arc<Member>>,
    },
}

/// A request for the state that this application shares, at each push/pull with another node. No answer
/// counts as an empty state, which is not sent.
#[derive(Message, Clone, Copy, Debug, PartialEq, Eq)]
#[rtype(result = "Bytes")]
pub struct Export {
    /// True if one of the two nodes joins the other.
    pub joining: bool,
}

/// The state that the application of another node shares. Merging must be commutative, associative and idempotent:
/// states come repeatedly, in any order.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct Merge {
    /// The other node.
    pub from: NodeId,
    /// True if one of the two nodes joins the other.
    pub joining: bool,
    /// Its answer to [`Export`]; never empty.
    pub state: Bytes,
}

/// An actor whose state all nodes share: it is exchanged along with the members, about every
/// [`Config::push_pull_interval`](crate::Config::push_pull_interval) and at each join.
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
    /// The name of the state on the wire: 1 to 255 bytes, checked when the program is compiled; the same on all
    /// nodes. At most 64 keys are shared; states beyond that are not sent, and counted.
    const KEY: &'static str;
}
