//! The messages from peers, as one message type of the Replicator. With a type for each of them, the queue
//! and the pump of a handler would be compiled nine times.

use actix::dev::{MessageResponse, OneshotSender};
use actix::{ActorFutureExt, Context, Handler, Message, ResponseActFuture};
use memberlist_protocol::membership::NodeId;

use super::Replicator;
use super::legacy::{Changes, HandOver, Pull};
use super::wire::{Announce, Confirm, Fetch, GetLimits, Greet, Push};
use crate::public_types::peer_message::PeerMessage;
use crate::send_queues::answers::HandlerResult;

/// A message from a peer, with its sender if the message does not name the sender itself.
#[derive(Message)]
#[rtype(result = "HandlerResult")]
pub(crate) enum PeerCall {
    Greet(Greet),
    Fetch(Fetch),
    Push(Push),
    Confirm(Confirm),
    GetLimits(GetLimits),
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

// These functions take the message type `M`, because peers decode the response as an `M::Result`.
impl Response {
    fn ready<M: PeerMessage>(result: M::Result, max: usize) -> Self {
        Self::Ready(HandlerResult::encode(result, max))
    }

    fn pending<M: PeerMessage>(result: ResponseActFuture<Replicator, M::Result>, max: usize) -> Self {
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
            PeerCall::Greet(greet) => Response::ready::<Greet>(self.on_greet(greet), max),
            PeerCall::Fetch(fetch) => Response::pending::<Fetch>(self.on_fetch(fetch), max),
            PeerCall::Push(push) => Response::ready::<Push>(self.on_push(push), max),
            PeerCall::Confirm(confirm) => Response::pending::<Confirm>(self.on_confirm(confirm), max),
            PeerCall::GetLimits(request) => Response::ready::<GetLimits>(self.on_get_limits(&request), max),
            PeerCall::Announce(from, announce) => {
                self.on_announce(&from, &announce);
                Response::ready::<Announce>((), max)
            }
            PeerCall::Changes(from, changes) => {
                self.on_changes(&from, changes);
                Response::ready::<Changes>((), max)
            }
            PeerCall::Pull(from, pull) => Response::pending::<Pull>(self.on_pull(from, pull), max),
            PeerCall::HandOver(from, maps) => {
                Response::pending::<HandOver>(self.on_hand_over(from, &maps), max)
            }
        }
    }
}
