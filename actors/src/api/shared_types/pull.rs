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

/// The most members that are asked for a new map, or to take one over.
const SOME_MEMBERS: usize = 16;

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

/// The answer to a [`Pull`]. A number in it is the fingerprint of the answering node's types.
#[derive(Serialize, Deserialize)]
pub(super) enum Pulled {
    Page(u32, Page),
    /// The node has no such map, or is still filling it.
    Unknown,
    /// Its map has other types, and how they differ.
    OtherTypes(u32, String),
}

impl Pull {
    pub(super) fn answer(&self, node: &HandleNode) -> Pulled {
        let replica = node.replicas.find(&self.name).filter(|replica| *replica.is_filled.borrow());
        let (Some(replica), Ok(types)) = (replica, Schema::read(&self.types)) else { return Pulled::Unknown };
        if let Some(why) = replica.mismatch(&types) {
            return Pulled::OtherTypes(replica.fingerprint, why);
        }
        node.expire_tombstones();
        Pulled::Page(
            replica.fingerprint,
            replica.read(node, |map| map.page(&self.digest, self.after.as_deref(), node.page_size())),
        )
    }
}

/// Merges what a member has and this node lacks. Returns whether the member had the map.
pub(super) async fn pull(node: &Arc<HandleNode>, replica: &Replica, from: &NodeId) -> Result<bool, AskError> {
    node.expire_tombstones();
    // A bucket takes nine bytes, and the digest a quarter of a message at most.
    let digest = replica.read(node, |map| map.digest(node.max_message() / 36));
    let mut request =
        Pull { name: replica.name.to_string(), types: replica.types.to_bytes(), digest, after: None };
    let peer = Peer::new(from.clone(), node.clone());
    loop {
        match peer.ask(&request, PAGE_TIMEOUT).await? {
            Pulled::Page(fingerprint, Page { writes, next }) => {
                replica.remember(fingerprint, true);
                replica.merge(node, writes);
                // Also if a faulty member makes no headway.
                if next <= request.after {
                    return Ok(true);
                }
                request.after = next;
            }
            Pulled::Unknown => return Ok(false),
            Pulled::OtherTypes(fingerprint, why) => {
                replica.remember(fingerprint, false);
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
    for member in some_members(&node) {
        if pull(&node, &replica, &member).await == Ok(true) {
            break;
        }
    }
    replica.is_filled.replace(true);
    node.replicas.pulls.added.notify_one();
}

/// Other members that are alive, at random: all of them in a small cluster.
pub(super) fn some_members(node: &HandleNode) -> Vec<NodeId> {
    let view = node.view();
    let members = view.roster().sample(SOME_MEMBERS, &mut *lock(&node.shared_rng), |member| {
        member.state == MemberState::Alive && member.id != view.local().id
    });
    members.iter().map(|member| member.id.clone()).collect()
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

    /// Takes the first pull whose replica is not being filled.
    fn take(&self) -> Option<(Arc<Replica>, NodeId)> {
        let mut due = lock(&self.due);
        let first = due.iter().position(|(replica, _)| *replica.is_filled.borrow())?;
        due.remove(first)
    }
}

/// Runs the pulls that are due. It never ends.
pub(super) async fn run_pulls(node: Arc<HandleNode>) {
    let pulls = &node.replicas.pulls;
    loop {
        while let Some((replica, from)) = pulls.take() {
            if let Err(error) = pull(&node, &replica, &from).await {
                let (name, peer) = (&*replica.name, logs::node(&from));
                log!(node, LogLine::NoExchange, debug, name, %peer, %error, "a shared value was not pulled");
                // Each of them would wait as long.
                lock(&pulls.due).retain(|(_, source)| *source != from);
            }
        }
        // Waiting comes last, because pulls may be due when this task is restarted.
        pulls.added.notified().await;
    }
}
