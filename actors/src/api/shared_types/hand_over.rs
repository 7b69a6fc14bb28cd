//! The part of a leave in which a node makes sure that its writes stay in the cluster.

use std::sync::Arc;
use std::time::Duration;

use actix::Message;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{changes, pull};
use crate::api::handle::HandleNode;
use crate::api::peer::Peer;
use crate::core::{LogLine, log};
use crate::types::peer_message::{FromPeer, PeerMessage};

/// The number of members that are asked at once, since one of them may be silent.
const AT_ONCE: usize = 3;

/// A request to pull the maps of these names, unless their checksums are the same. The answer names those
/// of which the member then has all writes.
#[derive(Clone, Message, Serialize, Deserialize)]
#[rtype(result = "Vec<String>")]
pub(super) struct HandOver(Vec<(String, u64)>);

impl PeerMessage for HandOver {
    const KIND: &'static str = "memberlist.hand-over/1";
}

/// Answers a [`HandOver`].
pub(super) async fn take_over(
    node: Arc<HandleNode>,
    FromPeer { from, msg }: FromPeer<HandOver>,
) -> Vec<String> {
    let mut taken = Vec::new();
    for (name, checksum) in msg.0 {
        if let Some(replica) = node.replicas.find(&name)
            && (replica.checksum(&node) == checksum || pull::pull(&node, &replica, &from).await == Ok(true))
        {
            taken.push(name);
        }
    }
    // A node that leaves too may have handed over already.
    if node.replicas.read().is_leaving(&node) { Vec::new() } else { taken }
}

/// The refusal of writes while a node leaves, which ends when this is dropped.
pub(crate) struct WritesRefused<'a>(&'a HandleNode);

impl Drop for WritesRefused<'_> {
    fn drop(&mut self) {
        self.0.replicas.write().leaves -= 1;
    }
}

/// Refuses further writes, broadcasts what is left, and waits for at most `within` until a member has each
/// map whole: earlier broadcasts may have been lost.
pub(crate) async fn hand_over(node: &Arc<HandleNode>, within: Duration) -> WritesRefused<'_> {
    node.replicas.write().leaves += 1;
    let refused = WritesRefused(node);
    let mut left = node.checksums();
    // That of a map without writes.
    left.retain(|(_, checksum)| *checksum != 0);
    if left.is_empty() || node.view().alive_count() == 1 {
        return refused;
    }
    let _ = timeout(within, async { tokio::join!(changes::flush(node), find_takers(node, &mut left)) }).await;
    if let Some((name, _)) = left.first() {
        let count = left.len();
        log!(
            node,
            LogLine::NotHandedOver,
            warn,
            name,
            count,
            "no member has confirmed that it has this shared value"
        );
    }
    refused
}

/// Asks members to take the maps over, and removes those that one has taken.
async fn find_takers(node: &Arc<HandleNode>, left: &mut Vec<(String, u64)>) {
    let (mut members, mut answers) = (pull::some_members(node).into_iter(), JoinSet::new());
    while !left.is_empty() {
        for member in members.by_ref().take(AT_ONCE - answers.len()) {
            let (peer, request) = (Peer::new(member, node.clone()), HandOver(left.clone()));
            answers.spawn(async move { peer.ask(&request, Duration::MAX).await.unwrap_or_default() });
        }
        let Some(Ok(taken)) = answers.join_next().await else { return };
        left.retain(|(name, _)| !taken.contains(name));
    }
}
