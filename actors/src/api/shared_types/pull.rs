//! Anti-entropy of shared maps: a node asks another one for the entries in which their copies differ.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use actix::Message;
use memberlist_protocol::membership::{MemberState, NodeId};
use memberlist_protocol::sync::lww_map::{Digest, Page};
use memberlist_protocol::wire::schema::Schema;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::replicas::Replica;
use crate::api::channel::channel;
use crate::api::handle::HandleNode;
use crate::api::peer::Peer;
use crate::api::registration::Registration;
use crate::core::{LogLine, log, logs};
use crate::metrics::DropReason;
use crate::supervisor::lock;
use crate::types::peer_message::{Lane, PeerMessage};
use crate::types::{AskError, JoinState};

/// The time that a member has for one page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest time for which a new map waits until its node has tried the seeds.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The most members that are asked for a new map.
const FIRST_SOURCES: usize = 16;

/// The most members that wait to be asked for one map.
const SOURCES: usize = 4;

/// A request for the entries that differ from those of the asking node.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "Pulled")]
pub(super) struct Pull {
    name: String,
    /// The asking node's types, as a [`Schema`].
    types: Vec<u8>,
    digest: Digest,
    after: Option<Vec<u8>>,
}

impl PeerMessage for Pull {
    const KIND: &'static str = "memberlist.pull/1";
    const LANE: Lane = Lane::Bulk;
}

/// The answer to a [`Pull`].
#[derive(Serialize, Deserialize)]
pub(super) enum Pulled {
    Page(Page),
    /// The node has no such map, or is still filling it.
    Unknown,
    /// Its map has other types, and how they differ.
    OtherTypes(String),
}

impl Pull {
    pub(super) fn answer(&self, node: &HandleNode) -> Pulled {
        let replica = node.replicas.find(&self.name).filter(|replica| *replica.is_filled.borrow());
        let (Some(replica), Ok(types)) = (replica, Schema::read(&self.types)) else { return Pulled::Unknown };
        if let Some(why) = replica.mismatch(&types) {
            return Pulled::OtherTypes(why);
        }
        node.expire_tombstones();
        Pulled::Page(
            replica.read(node, |map| map.page(&self.digest, self.after.as_deref(), node.page_size())),
        )
    }
}

/// Merges what a member has and this node lacks. Returns whether the member had the map.
async fn pull(node: &Arc<HandleNode>, replica: &Replica, from: &NodeId) -> Result<bool, AskError> {
    node.expire_tombstones();
    // A bucket takes nine bytes, and the digest a quarter of a message at most.
    let digest = replica.read(node, |map| map.digest(node.max_message() / 36));
    let mut request =
        Pull { name: replica.name.to_string(), types: replica.types.to_bytes(), digest, after: None };
    let peer = Peer::new(from.clone(), node.clone());
    loop {
        match peer.ask(&request, PAGE_TIMEOUT).await? {
            Pulled::Page(Page { writes, next }) => {
                replica.merge(node, writes);
                // Also if a faulty member makes no headway.
                if next <= request.after {
                    return Ok(true);
                }
                request.after = next;
            }
            Pulled::Unknown => return Ok(false),
            Pulled::OtherTypes(why) => {
                let (name, peer, why) = (&*replica.name, logs::node(from), logs::text(&why));
                node.counters.drop(DropReason::Undecodable);
                log!(node, LogLine::TypesDiffer, warn, name, %peer, %why, "a shared value has other types there");
                return Ok(false);
            }
        }
    }
}

/// Fills a new replica from the first member that has the map, once the node has tried its seeds.
pub(super) async fn fill(node: Arc<HandleNode>, replica: Arc<Replica>) {
    let _ = timeout(JOIN_TIMEOUT, tried_seeds(&node)).await;
    let view = node.view();
    let sources = view.roster().sample(FIRST_SOURCES, &mut *lock(&node.shared_rng), |member| {
        member.state == MemberState::Alive && member.id != view.local().id
    });
    for source in sources {
        if pull(&node, &replica, &source.id).await == Ok(true) {
            break;
        }
    }
    replica.is_filled.replace(true);
}

async fn tried_seeds(node: &Arc<HandleNode>) {
    let (to, mut events) = channel();
    let Ok(_subscription) = node.register(Registration::node_events(to)) else { return };
    while node.attempts.state(&node.view()) == JoinState::Joining && events.recv().await.is_some() {}
}

/// The pulls that are due. They run one after the other, so that what the first has brought does not
/// travel again.
#[derive(Default)]
pub(super) struct Pulls {
    due: Mutex<VecDeque<(Arc<Replica>, NodeId)>>,
    added: Notify,
}

impl Pulls {
    /// Queues a pull, unless enough are queued for the map: what is left differs in a later push/pull.
    pub(super) fn add(&self, replica: Arc<Replica>, from: &NodeId) {
        let mut due = lock(&self.due);
        let sources = || due.iter().filter(|(other, _)| other.number == replica.number);
        if sources().count() < SOURCES && sources().all(|(_, source)| source != from) {
            due.push_back((replica, from.clone()));
            self.added.notify_one();
        }
    }

    /// Runs the pulls. It never ends.
    pub(super) async fn run(self: Arc<Self>, node: Arc<HandleNode>) {
        loop {
            let next = lock(&self.due).pop_front();
            let Some((replica, from)) = next else {
                self.added.notified().await;
                continue;
            };
            let _ = replica.is_filled.follow().until(|is_filled| *is_filled).await;
            if let Err(error) = pull(&node, &replica, &from).await {
                let (name, peer) = (&*replica.name, logs::node(&from));
                log!(node, LogLine::NoExchange, debug, name, %peer, %error, "a shared value was not pulled");
                // Each of them would wait as long.
                lock(&self.due).retain(|(_, source)| *source != from);
            }
        }
    }
}
