//! A built-in request that asks a member whether it has ever been ready. Only 0.1.7 sends it, if the stream of its join
//! check breaks.
//!
//! Every node responds without a registered handler.

use std::sync::atomic::Ordering::Relaxed;

use actix::Message;
use memberlist_protocol::wire::message::Receipt;
use serde::{Deserialize, Serialize};

use crate::messaging::handlers::IncomingMessage;
use crate::messaging::responses::HandlerResult;
use crate::public_types::peer_message::PeerMessage;
use crate::runtime::Core;

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "bool")]
pub(crate) struct IsEstablished;

impl PeerMessage for IsEstablished {
    const KIND: &'static str = "memberlist.established/1";
    const IS_LIBRARY: bool = true;
}

pub(super) fn respond(core: &Core, request: &mut IncomingMessage<'_>) -> Receipt {
    if let Some(responder) = request.responder.take() {
        let is_established = core.is_established.load(Relaxed);
        responder.send(HandlerResult::encode(is_established, core.config.max_message_size));
    }
    Receipt::Taken
}
