//! **Node**, the handle of a node as an actor.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Context, Handler, Message, Recipient, ResponseActFuture, WrapFuture};
use bytes::Bytes;
use memberlist_protocol::membership::{Tags, View};

use crate::api::handle::HandleNode;
use crate::api::registration::Registration;
use crate::api::requests::LeaveReport;
use crate::api::subscription::Subscription;
use crate::public_types::{AskError, JoinError, Joined, MemberEvent, Replay, Stopped, UpdateError};
use crate::supervisor::Child;

/// The node as an actor: each method of the handle as a message.
///
/// After the node has stopped, messages to it are answered with `MailboxError::Closed`.
pub struct Node {
    pub(crate) node: Arc<HandleNode>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Node")
    }
}

impl Actor for Node {
    type Context = Context<Self>;
}

impl actix::Supervised for Node {}

impl Child for Node {}

/// Joins a cluster; see [`Cluster::join`](crate::Cluster::join).
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<Joined, JoinError>")]
pub struct Join {
    /// Members to join through, such as `10.0.0.1:7946` or `db.example`.
    pub seeds: Vec<String>,
}

/// Leaves the cluster; see [`Cluster::leave`](crate::Cluster::leave).
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "Result<LeaveReport, Stopped>")]
pub struct Leave {
    /// Time limit.
    pub within: Duration,
}

/// Asks for all members as they are; see [`Cluster::view`](crate::Cluster::view).
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "Result<View, Stopped>")]
pub struct Members;

/// Sets this node's metadata; see [`Cluster::set_meta`](crate::Cluster::set_meta).
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<(), UpdateError>")]
pub struct SetMeta {
    /// At most 512 bytes together with the tags.
    pub meta: Bytes,
}

/// Sets this node's tags; see [`Cluster::set_tags`](crate::Cluster::set_tags).
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<(), UpdateError>")]
pub struct SetTags {
    /// At most 512 bytes together with the metadata, 4 bytes each for themselves.
    pub tags: Tags,
}

/// Sets the payload of this node's answers to pings; see
/// [`Cluster::set_ping_payload`](crate::Cluster::set_ping_payload).
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<(), UpdateError>")]
pub struct SetPingPayload {
    /// At most 512 bytes.
    pub payload: Bytes,
}

/// Pings a node; see [`Cluster::ping`](crate::Cluster::ping).
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<Duration, AskError>")]
pub struct Ping {
    /// The name of the node.
    pub name: String,
    /// Its address.
    pub addr: SocketAddr,
}

/// Declares a dead member to have left; see [`Cluster::force_leave`](crate::Cluster::force_leave).
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<(), UpdateError>")]
pub struct ForceLeave {
    /// The name of the member.
    pub name: String,
}

/// Subscribes to member events; see [`Cluster::subscribe`](crate::Cluster::subscribe).
#[derive(Message)]
#[rtype(result = "Result<Subscription, Stopped>")]
pub struct Subscribe {
    /// The actor that gets the events.
    pub to: Recipient<MemberEvent>,
    /// The first events.
    pub replay: Replay,
}

impl std::fmt::Debug for Subscribe {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscribe").field("replay", &self.replay).finish_non_exhaustive()
    }
}

/// Stops the node without sending a leave message; see [`Cluster::shutdown`](crate::Cluster::shutdown). The answer
/// comes when the stop has begun.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Shutdown;

/// Answers a message with the result of a future of the node.
macro_rules! answer_later {
    ($message:ident, |$node:ident, $m:ident| $answer:expr) => {
        impl Handler<$message> for Node {
            type Result = ResponseActFuture<Self, <$message as Message>::Result>;
            fn handle(&mut self, $m: $message, _: &mut Context<Self>) -> Self::Result {
                let $node = self.node.clone();
                Box::pin(async move { $answer.await }.into_actor(self))
            }
        }
    };
}

answer_later!(Join, |node, m| node.join(m.seeds));
answer_later!(Leave, |node, m| node.leave(m.within));
answer_later!(SetMeta, |node, m| node.update(None, Some(m.meta)));
answer_later!(SetTags, |node, m| node.update(Some(m.tags), None));
answer_later!(Ping, |node, m| node.ping(&m.name, m.addr));
answer_later!(ForceLeave, |node, m| node.force_leave(m.name));

/// Answers a message with the result of a method of the node.
macro_rules! answer_now {
    ($message:ident, |$node:ident, $m:pat_param| $answer:expr) => {
        impl Handler<$message> for Node {
            type Result = <$message as Message>::Result;
            fn handle(&mut self, $m: $message, _: &mut Context<Self>) -> Self::Result {
                let $node = &self.node;
                $answer
            }
        }
    };
}

answer_now!(SetPingPayload, |node, m| node.set_ping_payload(m.payload));
answer_now!(Members, |node, _| Ok(node.view()));
answer_now!(Subscribe, |node, m| node.register(Registration::events(m.to, m.replay)));
answer_now!(Shutdown, |node, _| node.stop());
