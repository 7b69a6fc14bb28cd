//! The messages from peers, as one message type of the Replicator. With a type for each of them, the queue
//! and the pump of a handler would be compiled eight times.

use actix::dev::{MessageResponse, OneshotSender};
use actix::{ActorFutureExt, Context, Handler, Message, ResponseActFuture};
use memberlist_protocol::membership::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Replicator;
use super::legacy::{Changes, HandOver, Pull};
use super::wire::{Announce, Confirm, Fetch, Greet, Push};
use crate::send_queues::answers::HandlerResult;

/// A message from a peer, with its sender if the message does not name the sender itself.
#[derive(Message)]
#[rtype(result = "HandlerResult")]
pub(crate) enum PeerCall {
    Greet(Greet),
    Fetch(Fetch),
    Push(Push),
    Confirm(Confirm),
    Announce(NodeId, Announce),
    Changes(NodeId, Changes),
    /// The sender is `None` if its address cannot be verified.
    Pull(Option<NodeId>, Pull),
    HandOver(NodeId, HandOver),
}

/// The encoded response to a [`PeerCall`].
pub(crate) enum Response {
    Ready(HandlerResult),
    Pending(ResponseActFuture<Replicator, HandlerResult>),
}

impl Response {
    fn ready<R: Serialize + DeserializeOwned + 'static>(result: R, max: usize) -> Self {
        Self::Ready(HandlerResult::encode(result, max))
    }

    fn pending<R: Serialize + DeserializeOwned + 'static>(
        result: ResponseActFuture<Replicator, R>,
        max: usize,
    ) -> Self {
        Self::Pending(Box::pin(result.map(move |result, _, _| HandlerResult::encode(result, max))))
    }
}

impl MessageResponse<Replicator, PeerCall> for Response {
    fn handle(self, ctx: &mut Context<Replicator>, reply: Option<OneshotSender<HandlerResult>>) {
        match (self, reply) {
            (Self::Ready(result), Some(reply)) => drop(reply.send(result)),
            (Self::Ready(_), None) => {}
            (Self::Pending(result), reply) => MessageResponse::<_, PeerCall>::handle(result, ctx, reply),
        }
    }
}

impl Handler<PeerCall> for Replicator {
    type Result = Response;

    fn handle(&mut self, call: PeerCall, _: &mut Context<Self>) -> Response {
        let max = self.node.config.max_message_size;
        match call {
            PeerCall::Greet(greet) => Response::ready(self.on_greet(greet), max),
            PeerCall::Fetch(fetch) => Response::pending(self.on_fetch(fetch), max),
            PeerCall::Push(push) => Response::ready(self.on_push(push), max),
            PeerCall::Confirm(confirm) => Response::pending(self.on_confirm(confirm), max),
            PeerCall::Announce(from, announce) => {
                self.on_announce(&from, &announce);
                Response::ready((), max)
            }
            PeerCall::Changes(from, changes) => {
                self.on_changes(&from, changes);
                Response::ready((), max)
            }
            PeerCall::Pull(from, pull) => Response::pending(self.on_pull(from, pull), max),
            PeerCall::HandOver(from, maps) => Response::pending(self.on_hand_over(from, &maps), max),
        }
    }
}
