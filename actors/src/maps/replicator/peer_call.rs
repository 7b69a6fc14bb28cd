//! The messages from peers, as one message type of the Replicator. With a type for each of them, the queue
//! and the pump of a handler would be compiled a dozen times.

use actix::dev::{MessageResponse, OneshotSender};
use actix::{ActorFutureExt, Context, Handler, Message, ResponseActFuture, fut};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::lww_map::eviction::Cutoffs;

use super::Replicator;
use super::legacy::{Changes, HandOver, Pull};
use super::wire::{Announce, Compare, Confirm, Fetch, FetchKept, GetLimits, Greet, LookUp, Push};
use crate::messaging::answers::{Handled, HandlerResult};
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
    /// The sender is `None` if its address cannot be verified.
    Pull(Option<NodeId>, Pull),
    HandOver(NodeId, HandOver),
}

impl Handled for PeerCall {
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
    fn ready<M: PeerMessage>(result: M::Result, max: usize) -> Self {
        Self::Ready(HandlerResult::of::<M>(result, max))
    }

    fn pending<M: PeerMessage>(result: ResponseActFuture<Replicator, M::Result>, max: usize) -> Self {
        Self::Pending(Box::pin(result.map(move |result, _, _| HandlerResult::of::<M>(result, max))))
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
        let max = self.node.core.config.max_message_size;
        match call {
            PeerCall::Greet(greet) => Response::ready::<Greet>(self.on_greet(greet), max),
            PeerCall::Fetch(fetch) => {
                Response::pending::<Fetch>(self.on_fetch(fetch, Cutoffs::default()), max)
            }
            PeerCall::FetchKept(FetchKept(fetch, cutoffs)) => {
                Response::pending::<FetchKept>(self.on_fetch(fetch, cutoffs), max)
            }
            PeerCall::Compare(request) => Response::ready::<Compare>(
                self.find(&request.name).and_then(|map| map.on_compare(&request)),
                max,
            ),
            PeerCall::LookUp(request) => Response::ready::<LookUp>(self.on_look_up(&request), max),
            PeerCall::Push(push) => match self.on_push(push) {
                (receipt, None) => Response::ready::<Push>(receipt, max),
                (receipt, Some(map)) => {
                    let saved = fut::wrap_future(async move { map.when_saved(receipt).await });
                    Response::pending::<Push>(Box::pin(saved), max)
                }
            },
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
