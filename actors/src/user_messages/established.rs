//! Asks members whether they belong to an established cluster, which means that they were ready at some time.
//!
//! Every node answers without a registered handler, so the question costs nothing until a seed refuses a node.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix::Message;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use memberlist_protocol::internal::lock;
use memberlist_protocol::wire::message::Receipt;
use rand::seq::IteratorRandom;
use serde::{Deserialize, Serialize};

use crate::handlers::IncomingMessage;
use crate::node_context::NodeShared;
use crate::public_types::peer_message::PeerMessage;
use crate::runtime::Core;
use crate::send_queues::answers::HandlerResult;

/// Maximum number of members that are asked at a time. The question is repeated after each seed search.
const MAX_ASKED: usize = 16;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "bool")]
pub(crate) struct IsEstablished;

impl PeerMessage for IsEstablished {
    const KIND: &'static str = "memberlist.established/1";
}

/// Returns true if another member is established. A member that cannot be asked, because it has an older wire
/// version, counts as established.
pub(crate) async fn has_established_peer(node: &NodeShared) -> bool {
    let view = node.view();
    let peers = || view.alive().filter(|member| member.id != view.local().id);
    if peers().any(|peer| !node.both_have_version_5(peer)) {
        return true;
    }
    let asked = peers().sample(&mut *lock(&node.shared_rng), MAX_ASKED);
    let mut responses: FuturesUnordered<_> =
        asked.into_iter().map(|peer| node.ask(&peer.id, &IsEstablished, RESPONSE_TIMEOUT)).collect();
    while let Some(response) = responses.next().await {
        if matches!(response, Ok(true)) {
            return true;
        }
    }
    false
}

pub(super) fn respond(core: &Core, request: IncomingMessage<'_>) -> Receipt {
    if let Some(answer) = request.answer {
        answer.send(HandlerResult::encode(core.is_established.load(Relaxed), core.config.max_message_size));
    }
    Receipt::Taken
}
