//! Tests whether this node and a peer can send each other requests.
//!
//! Each node dials its own link, so a firewall can block one direction alone. The peer therefore sends a request back
//! before it responds. Both requests are handled on the nodes' threads, which a busy application does not delay.

use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::internal::unlogged;
use actix_memberlist::peer_messages::FromPeer;
use actix_memberlist::{Peer, PeerMessage};
use serde::{Deserialize, Serialize};

use super::Exchange;

const TIMEOUT: Duration = Duration::from_secs(5);

/// The response is `false` if the receiver cannot reach the sender.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "bool")]
#[peer_message(library, kind = "services.path/1", lane = Urgent)]
pub(super) struct PathTest {
    asks_back: bool,
}

/// Returns whether requests pass in both directions.
pub(crate) async fn test_path(peer: Peer) -> bool {
    ask(peer, PathTest { asks_back: true }).await
}

async fn ask(peer: Peer, test: PathTest) -> bool {
    unlogged(peer).ask(&test, TIMEOUT).await == Ok(true)
}

impl Handler<FromPeer<PathTest>> for Exchange {
    type Result = ResponseFuture<bool>;

    fn handle(&mut self, request: FromPeer<PathTest>, _: &mut Context<Self>) -> Self::Result {
        let node = self.registry.upgrade().and_then(|registry| registry.node.upgrade());
        let sender = node.and_then(|node| node.peer(&request.from));

        Box::pin(async move {
            if !request.msg.asks_back {
                return true;
            }
            let Some(sender) = sender else { return false };
            ask(sender, PathTest { asks_back: false }).await
        })
    }
}
