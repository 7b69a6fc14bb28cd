//! Wraps all messages that the Replicator actor receives from peers in one type, [`PeerCall`]. The code that queues
//! and delivers messages is generic over the message type, and would otherwise be compiled a dozen times.

use actix::dev::{MessageResponse, OneshotSender};
use actix::{ActorFutureExt, Context, Handler, Message, ResponseActFuture, fut};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::lww_map::eviction::Cutoffs;

use super::Replicator;
use crate::maps::wire::{
    Announce, Changes, Compare, Confirm, Fetch, FetchKept, GetLimits, Greet, LookUp, Push,
};
use crate::messaging::responses::{Handled, HandlerResult};
use crate::public_types::peer_message::PeerMessage;

/// A message from a peer, with its sender if the message does not name the sender itself.
#[derive(Message)]
#[rtype(result = "HandlerResult")]
pub(crate) enum PeerCall {
    Greet(Greet),
    Fetch(Fetch),
    Push(Push),
    Confirm(Confirm),
    GetLimits(GetLimits),
    Compare(Compare),
    FetchKept(FetchKept),
    LookUp(LookUp),
    Announce(NodeId, Announce),
    Changes(NodeId, Changes),
}

impl Handled for PeerCall {
    /// Returns the result unchanged, because [`Response`] has already encoded it.
    fn encode_result(result: HandlerResult, _: usize) -> HandlerResult {
        result
    }
}

/// The encoded response to a [`PeerCall`].
pub(crate) enum Response {
    Ready(HandlerResult),
    Pending(ResponseActFuture<Replicator, HandlerResult>),
}

// These functions take the message type `M`, because peers decode the response as an `M::Result`.
impl Response {
    fn ready<M: PeerMessage>(result: M::Result, max_size: usize) -> Self {
        Self::Ready(HandlerResult::of::<M>(result, max_size))
    }

    fn pending<M: PeerMessage>(result: ResponseActFuture<Replicator, M::Result>, max_size: usize) -> Self {
        let encoded = result.map(move |result, _, _| HandlerResult::of::<M>(result, max_size));
        Self::Pending(Box::pin(encoded))
    }
}

impl MessageResponse<Replicator, PeerCall> for Response {
    fn handle(self, ctx: &mut Context<Replicator>, responder: Option<OneshotSender<HandlerResult>>) {
        match self {
            Self::Ready(result) => {
                if let Some(responder) = responder {
                    let _ = responder.send(result);
                }
            }
            Self::Pending(result) => MessageResponse::<_, PeerCall>::handle(result, ctx, responder),
        }
    }
}

impl Handler<PeerCall> for Replicator {
    type Result = Response;

    fn handle(&mut self, call: PeerCall, _: &mut Context<Self>) -> Response {
        let max_size = self.node.core.config.max_message_size;

        match call {
            PeerCall::Greet(request) => Response::ready::<Greet>(self.on_greet(request), max_size),
            PeerCall::Fetch(request) => {
                Response::pending::<Fetch>(self.on_fetch(request, Cutoffs::default()), max_size)
            }
            PeerCall::FetchKept(FetchKept(request, cutoffs)) => {
                Response::pending::<FetchKept>(self.on_fetch(request, cutoffs), max_size)
            }
            PeerCall::Compare(request) => Response::ready::<Compare>(self.on_compare(&request), max_size),
            PeerCall::LookUp(request) => Response::ready::<LookUp>(self.on_look_up(&request), max_size),
            PeerCall::Push(request) => self.respond_to_push(request, max_size),
            PeerCall::Confirm(request) => Response::pending::<Confirm>(self.on_confirm(request), max_size),
            PeerCall::GetLimits(request) => {
                Response::ready::<GetLimits>(self.on_get_limits(&request), max_size)
            }
            PeerCall::Announce(from, announce) => {
                self.on_announce(&from, &announce);
                Response::ready::<Announce>((), max_size)
            }
            PeerCall::Changes(from, changes) => {
                self.on_changes(&from, changes);
                Response::ready::<Changes>((), max_size)
            }
        }
    }
}

impl Replicator {
    /// Responds immediately, unless the map confirms writes only after it has saved them.
    fn respond_to_push(&self, request: Push, max_size: usize) -> Response {
        let (receipt, map_to_save) = self.on_push(request);
        let Some(map) = map_to_save else { return Response::ready::<Push>(receipt, max_size) };

        let saved = fut::wrap_future(async move { map.when_saved(receipt).await });
        Response::pending::<Push>(Box::pin(saved), max_size)
    }
}
