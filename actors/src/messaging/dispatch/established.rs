//! A built-in request that asks a member whether it has ever been ready. Only 0.1.7 sends it, if the stream of its join
//! check breaks.
//!
//! Every node responds without a registered handler.

use std::sync::atomic::Ordering::Relaxed;

use actix::Message;
use actix_memberlist_derive::PeerMessage;
use memberlist_protocol::wire::message::Receipt;
use serde::{Deserialize, Serialize};

use crate::messaging::handlers::IncomingMessage;
use crate::messaging::responses::HandlerResult;
use crate::runtime::Core;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "bool")]
#[peer_message(library, kind = "memberlist.established/1")]
pub(crate) struct IsEstablished;

pub(super) fn respond(core: &Core, request: &mut IncomingMessage<'_>) -> Receipt {
    if let Some(responder) = request.responder.take() {
        let is_established = core.is_established.load(Relaxed);
        responder.send(HandlerResult::encode(is_established, core.config.max_message_size));
    }
    Receipt::Taken
}
