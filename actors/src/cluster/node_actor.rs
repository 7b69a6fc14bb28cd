//! The `Node` actor, which exposes the basic operations of `Cluster` as actix messages.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix::dev::{MessageResponse, OneshotSender};
use actix::{Actor, Context, Handler, Message, Recipient, ResponseActFuture, WrapFuture};
use bytes::Bytes;
use memberlist_protocol::membership::{NodeId, Tags, View};

use crate::cluster::handle::HandleContext;
use crate::cluster::registration::{DEFAULT_HANDLER, Registration};
use crate::context::actor_messages::WhenAlone;
use crate::messaging::own_broadcasts::BroadcastSent;
use crate::messaging::peer::{Peer, Sent};
use crate::messaging::send_queues::{WhenFull, losses};
use crate::messaging::subscription::Subscription;
use crate::public_types::leave_report::LeaveReport;
use crate::public_types::peer_message::{NoResult, PeerMessage};
use crate::public_types::{
    AskError, JoinError, Joined, MemberEvent, Replay, SendError, Stopped, UpdateError,
};
use crate::runtime::{Core, LogLine, Subject, log, logs};
use crate::supervisor::{Child, catch};

/// An actor that offers the basic operations of [`Cluster`](crate::Cluster) as actix messages. Get its address from
/// [`Cluster::addr`](crate::Cluster::addr), and keep the `Cluster`, because the address does not keep the node running.
///
/// Each message works with `send` and with `do_send`. The node logs the errors, because `do_send` drops them. For
/// requests to peers, shared state and all other operations, use the `Cluster`.
///
/// ```
/// use actix::prelude::*;
/// use actix_memberlist::node_actor::{BroadcastMessage, Node, SendTo, Serve, Subscribe};
/// use actix_memberlist::prelude::*;
///
/// #[derive(Message, PeerMessage, serde::Serialize, serde::Deserialize)]
/// #[rtype(result = "()")]
/// #[peer_message(json)]
/// struct Note(String);
///
/// fn connect(node: &Addr<Node>, events: Recipient<MemberEvent>, notes: Recipient<Note>, friend: NodeId) {
///     node.do_send(Subscribe { to: events, replay: Replay::Events });
///     node.do_send(Serve { to: notes });
///     node.do_send(SendTo { to: friend, message: Note("hello".into()) });
///     node.do_send(BroadcastMessage { message: Note("hello, all".into()) });
/// }
/// ```
///
/// [`Subscribe`], [`Serve`], [`SendTo`] and [`BroadcastMessage`] take effect in the order of the mailbox. A direct call
/// of [`Cluster::leave`](crate::Cluster::leave) does not wait for that mailbox, so send [`Leave`] to finish it first.
///
/// After the node has stopped, sending to this actor fails with `MailboxError::Closed`.
pub struct Node {
    pub(crate) node: Arc<HandleContext>,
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
///
/// With `do_send`, the subscription lasts until the subscriber or the node stops. `send` returns a [`Subscription`],
/// which you must keep or detach. A pattern such as `Ok(Ok(_))` drops it.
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

/// Registers the handler for the messages of type `M` from peers; see [`Cluster::serve`](crate::Cluster::serve).
///
/// With `do_send`, the registration lasts until the handler or the node stops. `send` returns a [`Subscription`],
/// which you must keep or detach.
pub struct Serve<M: PeerMessage> {
    /// The actor that receives the messages.
    pub to: Recipient<M>,
}

impl<M: PeerMessage> Message for Serve<M> {
    type Result = Result<Subscription, Stopped>;
}

impl<M: PeerMessage> std::fmt::Debug for Serve<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Serve").field("kind", &M::KIND).finish_non_exhaustive()
    }
}

/// Sends a one-way message to a member, which may be this node; see [`Peer::send`].
///
/// If the send queue is full, the message waits in memory without a limit, as in an actor's mailbox. The message is
/// serialized on the node's thread, and carries no trace context.
#[derive(Clone, Debug)]
pub struct SendTo<M> {
    /// The member whose handler receives the message.
    pub to: NodeId,
    /// The message.
    pub message: M,
}

impl<M: PeerMessage> Message for SendTo<M> {
    type Result = Result<Sent, SendError>;
}

/// Broadcasts a message to all other members; see [`Cluster::broadcast`](crate::Cluster::broadcast).
///
/// No limit applies to the large broadcasts of this message that are in flight.
#[derive(Clone, Debug)]
pub struct BroadcastMessage<M> {
    /// The message, which is serialized on the node's thread.
    pub message: M,
}

impl<M: PeerMessage<Result: NoResult>> Message for BroadcastMessage<M> {
    type Result = Result<BroadcastSent, SendError>;
}

/// Stops the node without sending a leave message; see [`Cluster::shutdown`](crate::Cluster::shutdown). The
/// response is sent as soon as the shutdown has begun.
///
/// This cuts short a leave that is in progress, so await the response to [`Leave`] first.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Shutdown;

/// The response to a registration. Without a response channel, it detaches the guard, which would otherwise be dropped.
#[derive(Debug)]
pub struct SubscriptionResponse(Result<Subscription, Stopped>);

impl<M: Message<Result = Result<Subscription, Stopped>>> MessageResponse<Node, M> for SubscriptionResponse {
    fn handle(self, _: &mut Context<Node>, responder: Option<OneshotSender<M::Result>>) {
        let Self(result) = self;
        if let Some(responder) = responder {
            let _ = responder.send(result);
        } else if let Ok(subscription) = result {
            subscription.detach();
        }
    }
}

/// Logs that the handler of `request` has failed, because `do_send` drops the error.
fn log_error(core: &Core, request: &'static str, error: &dyn Display) {
    let line = LogLine::NodeActorFailed.of(Subject::Kind(request));
    log!(core, line, warn, request, error = %logs::text(error), "a message to the Node actor has failed");
}

/// Calls `queue`, and turns a panic in the application's `Serialize` or `Drop` into an error. The panic would otherwise
/// count towards stopping the node.
fn queue_guarded<M, T>(message: M, queue: impl FnOnce(&M) -> Result<T, SendError>) -> Result<T, SendError> {
    let result = catch(|| queue(&message));
    let _ = catch(|| drop(message));
    result.unwrap_or_else(|panic| Err(SendError::Encode(format!("Serialize panicked: {panic}"))))
}

impl Handler<Join> for Node {
    type Result = ResponseActFuture<Self, <Join as Message>::Result>;

    fn handle(&mut self, request: Join, _: &mut Context<Self>) -> Self::Result {
        let node = self.node.clone();
        let response = async move {
            let result = node.join(request.seeds).await;
            result.inspect_err(|error| log_error(&node.core, "Join", error))
        };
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
        let response = async move {
            let result = node.update(None, Some(request.meta)).await;
            result.inspect_err(|error| log_error(&node.core, "SetMeta", error))
        };
        Box::pin(response.into_actor(self))
    }
}

impl Handler<SetTags> for Node {
    type Result = ResponseActFuture<Self, <SetTags as Message>::Result>;

    fn handle(&mut self, request: SetTags, _: &mut Context<Self>) -> Self::Result {
        let node = self.node.clone();
        let response = async move {
            let result = node.update(Some(request.tags), None).await;
            result.inspect_err(|error| log_error(&node.core, "SetTags", error))
        };
        Box::pin(response.into_actor(self))
    }
}

impl Handler<SetPingPayload> for Node {
    type Result = <SetPingPayload as Message>::Result;

    fn handle(&mut self, request: SetPingPayload, _: &mut Context<Self>) -> Self::Result {
        let result = self.node.set_ping_payload(request.payload);
        result.inspect_err(|error| log_error(&self.node.core, "SetPingPayload", error))
    }
}

impl Handler<Ping> for Node {
    type Result = ResponseActFuture<Self, <Ping as Message>::Result>;

    fn handle(&mut self, request: Ping, _: &mut Context<Self>) -> Self::Result {
        let node = self.node.clone();
        let response = async move {
            let result = node.shared.ping(&request.name, request.addr).await;
            result.inspect_err(|error| log_error(&node.core, "Ping", error))
        };
        Box::pin(response.into_actor(self))
    }
}

impl Handler<ForceLeave> for Node {
    type Result = ResponseActFuture<Self, <ForceLeave as Message>::Result>;

    fn handle(&mut self, request: ForceLeave, _: &mut Context<Self>) -> Self::Result {
        let node = self.node.clone();
        let response = async move {
            let result = node.force_leave(request.name).await;
            result.inspect_err(|error| log_error(&node.core, "ForceLeave", error))
        };
        Box::pin(response.into_actor(self))
    }
}

impl Handler<Subscribe> for Node {
    type Result = SubscriptionResponse;

    fn handle(&mut self, request: Subscribe, _: &mut Context<Self>) -> Self::Result {
        let registration = Registration::events(request.to, request.replay);
        SubscriptionResponse(self.node.register(registration))
    }
}

impl<M: PeerMessage> Handler<Serve<M>> for Node {
    type Result = SubscriptionResponse;

    fn handle(&mut self, request: Serve<M>, _: &mut Context<Self>) -> Self::Result {
        let registration = Registration::messages(DEFAULT_HANDLER, None, request.to);
        SubscriptionResponse(self.node.register(registration))
    }
}

impl<M: PeerMessage> Handler<SendTo<M>> for Node {
    type Result = Result<Sent, SendError>;

    fn handle(&mut self, request: SendTo<M>, _: &mut Context<Self>) -> Self::Result {
        let peer =
            Peer::new(request.to, self.node.messaging.clone()).into_overflowing(WhenFull::AlwaysOverflow);
        let result = queue_guarded(request.message, |message| peer.send(message));
        result.inspect_err(|error| losses::report_unchecked(&self.node.core, peer.id(), M::KIND, error))
    }
}

impl<M: PeerMessage<Result: NoResult>> Handler<BroadcastMessage<M>> for Node {
    type Result = Result<BroadcastSent, SendError>;

    fn handle(&mut self, request: BroadcastMessage<M>, _: &mut Context<Self>) -> Self::Result {
        let HandleContext { core, messaging, .. } = &*self.node;
        let result = queue_guarded(request.message, |message| {
            messaging.broadcast_message(message, WhenAlone::Hold, WhenFull::AlwaysOverflow)
        });
        result.inspect_err(|error| losses::report_unchecked_broadcast(core, M::KIND, error))
    }
}

impl Handler<Shutdown> for Node {
    type Result = <Shutdown as Message>::Result;

    fn handle(&mut self, _: Shutdown, _: &mut Context<Self>) {
        self.node.stop();
    }
}
