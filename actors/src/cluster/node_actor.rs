//! The `Node` actor, which exposes the basic operations of `Cluster` as actix messages.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Context, Handler, Message, Recipient, ResponseActFuture, WrapFuture};
use bytes::Bytes;
use memberlist_protocol::membership::{Tags, View};

use crate::cluster::handle::HandleNode;
use crate::cluster::registration::Registration;
use crate::messaging::subscription::Subscription;
use crate::public_types::leave_report::LeaveReport;
use crate::public_types::{AskError, JoinError, Joined, MemberEvent, Replay, Stopped, UpdateError};
use crate::supervisor::Child;

/// An actor that offers the basic membership operations of [`Cluster`](crate::Cluster) as actix messages. Get
/// its address from [`Cluster::addr`](crate::Cluster::addr).
///
/// The actor handles [`Join`], [`Leave`], [`ForceLeave`], [`Members`], [`SetTags`], [`Ping`], [`Subscribe`]
/// and [`Shutdown`]. For messaging, shared state and all other operations, keep a `Cluster` in your actor.
///
/// After the node has stopped, sending to this actor fails with `MailboxError::Closed`.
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
    /// The seeds to join through, such as `10.0.0.1:7946` or `db.example`.
    pub seeds: Vec<String>,
}

/// Leaves the cluster; see [`Cluster::leave`](crate::Cluster::leave).
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "Result<LeaveReport, Stopped>")]
pub struct Leave {
    /// The timeout for the whole leave operation.
    pub within: Duration,
}

/// Requests the current membership; see [`Cluster::view`](crate::Cluster::view).
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "Result<View, Stopped>")]
pub struct Members;

/// Sets this node's metadata; see [`Cluster::set_meta`](crate::Cluster::set_meta). Prefer [`SetTags`].
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<(), UpdateError>")]
pub struct SetMeta {
    /// The new metadata. Metadata and tags share a limit of 512 bytes.
    pub meta: Bytes,
}

/// Sets this node's tags; see [`Cluster::set_tags`](crate::Cluster::set_tags).
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<(), UpdateError>")]
pub struct SetTags {
    /// The new tags. Tags and metadata share a limit of 512 bytes, and each tag has 4 bytes of overhead.
    pub tags: Tags,
}

/// Sets the payload of this node's ping acks; see
/// [`Cluster::set_ping_payload`](crate::Cluster::set_ping_payload). Prefer [`SetTags`].
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<(), UpdateError>")]
pub struct SetPingPayload {
    /// The new payload, at most 512 bytes.
    pub payload: Bytes,
}

/// Pings a node; see [`Cluster::ping`](crate::Cluster::ping).
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<Duration, AskError>")]
pub struct Ping {
    /// The name of the node.
    pub name: String,
    /// The address of the node.
    pub addr: SocketAddr,
}

/// Marks a dead member as permanently left; see [`Cluster::force_leave`](crate::Cluster::force_leave).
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
    /// The actor that receives the events.
    pub to: Recipient<MemberEvent>,
    /// Selects which events the subscriber receives first, to learn about the existing members.
    pub replay: Replay,
}

impl std::fmt::Debug for Subscribe {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscribe").field("replay", &self.replay).finish_non_exhaustive()
    }
}

/// Stops the node without sending a leave message; see [`Cluster::shutdown`](crate::Cluster::shutdown). The
/// response is sent as soon as the shutdown has begun.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Shutdown;

impl Handler<Join> for Node {
    type Result = ResponseActFuture<Self, <Join as Message>::Result>;

    fn handle(&mut self, request: Join, _: &mut Context<Self>) -> Self::Result {
        let node = self.node.clone();
        let response = async move { node.join(request.seeds).await };
        Box::pin(response.into_actor(self))
    }
}

impl Handler<Leave> for Node {
    type Result = ResponseActFuture<Self, <Leave as Message>::Result>;

    fn handle(&mut self, request: Leave, _: &mut Context<Self>) -> Self::Result {
        let node = self.node.clone();
        let response = async move { node.leave(request.within).await };
        Box::pin(response.into_actor(self))
    }
}

impl Handler<Members> for Node {
    type Result = <Members as Message>::Result;

    fn handle(&mut self, _: Members, _: &mut Context<Self>) -> Self::Result {
        Ok(self.node.core.view())
    }
}

impl Handler<SetMeta> for Node {
    type Result = ResponseActFuture<Self, <SetMeta as Message>::Result>;

    fn handle(&mut self, request: SetMeta, _: &mut Context<Self>) -> Self::Result {
        let node = self.node.clone();
        let response = async move { node.update(None, Some(request.meta)).await };
        Box::pin(response.into_actor(self))
    }
}

impl Handler<SetTags> for Node {
    type Result = ResponseActFuture<Self, <SetTags as Message>::Result>;

    fn handle(&mut self, request: SetTags, _: &mut Context<Self>) -> Self::Result {
        let node = self.node.clone();
        let response = async move { node.update(Some(request.tags), None).await };
        Box::pin(response.into_actor(self))
    }
}

impl Handler<SetPingPayload> for Node {
    type Result = <SetPingPayload as Message>::Result;

    fn handle(&mut self, request: SetPingPayload, _: &mut Context<Self>) -> Self::Result {
        self.node.set_ping_payload(request.payload)
    }
}

impl Handler<Ping> for Node {
    type Result = ResponseActFuture<Self, <Ping as Message>::Result>;

    fn handle(&mut self, request: Ping, _: &mut Context<Self>) -> Self::Result {
        let node = self.node.clone();
        let response = async move { node.shared.ping(&request.name, request.addr).await };
        Box::pin(response.into_actor(self))
    }
}

impl Handler<ForceLeave> for Node {
    type Result = ResponseActFuture<Self, <ForceLeave as Message>::Result>;

    fn handle(&mut self, request: ForceLeave, _: &mut Context<Self>) -> Self::Result {
        let node = self.node.clone();
        let response = async move { node.force_leave(request.name).await };
        Box::pin(response.into_actor(self))
    }
}

impl Handler<Subscribe> for Node {
    type Result = <Subscribe as Message>::Result;

    fn handle(&mut self, request: Subscribe, _: &mut Context<Self>) -> Self::Result {
        self.node.register(Registration::events(request.to, request.replay))
    }
}

impl Handler<Shutdown> for Node {
    type Result = <Shutdown as Message>::Result;

    fn handle(&mut self, _: Shutdown, _: &mut Context<Self>) {
        self.node.stop();
    }
}
