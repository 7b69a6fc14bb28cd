//! Asks a member whether it was ever ready. Version 0.1.4 uses this request in place of the join check.
//!
//! Every node answers without a registered handler.

use std::sync::atomic::Ordering::Relaxed;

use actix::Message;
use memberlist_protocol::wire::message::Receipt;
use serde::{Deserialize, Serialize};

use crate::messaging::answers::HandlerResult;
use crate::messaging::handlers::IncomingMessage;
use crate::public_types::peer_message::PeerMessage;
use crate::runtime::Core;

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "bool")]
pub(crate) struct IsEstablished;

impl PeerMessage for IsEstablished {
    const KIND: &'static str = "memberlist.established/1";
}

pub(super) fn respond(core: &Core, request: &mut IncomingMessage<'_>) -> Receipt {
    if let Some(answer) = request.answer.take() {
        answer.send(HandlerResult::encode(core.is_established.load(Relaxed), core.config.max_message_size));
    }
    Receipt::Taken
}
