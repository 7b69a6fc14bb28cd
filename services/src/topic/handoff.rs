//! Keeps the retained messages of a node that leaves.
//!
//! The node hands them to a peer, its *heir*, which passes them on when it leaves too. An heir stores the messages
//! encoded, because it may not know their type. Each new hub fetches them from the heirs, and replays them as their
//! publisher would have.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use actix::Message;
use actix_memberlist::internal::{lock, peer_at, respond_in_place, stops_alone, unlogged};
use actix_memberlist::{BeforeLeave, Cluster, Member, NodeId, Peer, PeerMessage, Stopped};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use serde::{Deserialize, Serialize};

use super::TopicKey;
use super::kept::KeepsLast;
use super::merge::{Ages, MERGE_TIMEOUT, wall_clock};
use super::node_topics::{NodeTopics, register_mark};
use super::recent::{MAX_TOTAL_BYTES, MESSAGE_OVERHEAD, TOPIC_OVERHEAD};
use super::upkeep::DEFAULT_HANDLER;
use crate::registry::extension::Extension;
use crate::registry::shared::Registry;
use crate::singleton::node_jobs::NodeSingletons;

/// The name of the registry entry that marks an heir.
pub(super) const HEIR_MARK: &str = "services.inherits/1";

/// The protocol version from which a node can be an heir. Version 0.1.7 cannot.
const HEIR_VERSION: u8 = 6;

/// The maximum size of the messages that one node inherits, in bytes.
const MAX_BYTES: usize = MAX_TOTAL_BYTES / 2;

/// The number of topics that a leaving node sends concurrently.
const BATCH: usize = 64;

/// A hub asks again if an heir does not respond, because that heir may just have passed the messages on.
const FETCH_ATTEMPTS: usize = 3;
const FETCH_BACKOFF: Duration = Duration::from_millis(250);

/// The messages that one publisher has retained for one topic. The result tells whether the receiver has stored them.
#[derive(Clone, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "bool")]
#[peer_message(library, kind = "services.retained/1")]
pub(super) struct Retained {
    pub(super) topic: GetRetained,
    /// The name and the run of the publisher's node.
    pub(super) publisher: (String, u64),
    /// The [description](actix_memberlist::MessageType::description) of the messages' type.
    pub(super) description: Bytes,
    pub(super) notice: KeepsLast,
    pub(super) ages: Ages,
    /// The encoded publications.
    pub(super) pieces: Vec<Bytes>,
}

/// Asks an heir for the messages of a topic.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<Retained>")]
#[peer_message(library, kind = "services.get_retained/1")]
pub(super) struct GetRetained {
    name: Arc<str>,
    kind: String,
}

impl From<&TopicKey> for GetRetained {
    fn from((name, kind): &TopicKey) -> Self {
        Self { name: name.clone(), kind: (*kind).into() }
    }
}

impl Retained {
    fn size(&self) -> usize {
        let message_bytes: usize = self.pieces.iter().map(|piece| piece.len() + MESSAGE_OVERHEAD).sum();
        TOPIC_OVERHEAD + self.description.len() + message_bytes
    }

    fn last_time(&self) -> Option<u64> {
        self.ages.times().next_back()
    }
}

/// The messages that this node has inherited.
#[derive(Default)]
pub(crate) struct Inheritance {
    registry: OnceLock<Weak<Registry>>,
    store: Mutex<Store>,
}

#[derive(Default)]
struct Store {
    topics: BTreeMap<GetRetained, Vec<Retained>>,
    bytes: usize,
}

impl Store {
    /// Adds a publisher's messages, and drops those that later publishers have superseded.
    fn add(&mut self, retained: Retained) {
        self.bytes += retained.size();
        let all = self.topics.entry(retained.topic.clone()).or_default();
        let replaced = all.extract_if(.., |other| other.publisher == retained.publisher);
        self.bytes -= replaced.map(|old| old.size()).sum::<usize>();
        all.push(retained);

        let spans: Vec<_> =
            all.iter().map(|other| (other.ages.times().next(), other.ages.ages.len())).collect();
        let superseded = all.extract_if(.., |old| old.notice.is_superseded(old.last_time(), &spans));
        self.bytes -= superseded.map(|old| old.size()).sum::<usize>();
    }
}

pub(super) fn start(registry: &Arc<Registry>, node: &Cluster) -> Result<(), Stopped> {
    let inheritance: &Inheritance = registry.extensions.get();
    let weak = inheritance.registry.get_or_init(|| Arc::downgrade(registry));

    let services = weak.clone();
    respond_in_place(node, DEFAULT_HANDLER, move |retained| inherit(&services, retained).is_some())?.detach();
    let services = weak.clone();
    respond_in_place(node, DEFAULT_HANDLER, move |topic| stored(&services, &topic).unwrap_or_default())?
        .detach();
    Ok(())
}

/// Stores the messages of a leaving node. Returns `None` if this node is leaving too, or has no room.
fn inherit(registry: &Weak<Registry>, mut retained: Retained) -> Option<()> {
    let registry = registry.upgrade()?;
    let node = registry.node.upgrade()?;
    let mut store = lock(&registry.extensions.get::<Inheritance>().store);
    if NodeSingletons::of(&registry).is_leaving(&node) || store.bytes + retained.size() > MAX_BYTES {
        return None;
    }
    if store.topics.is_empty() {
        register_mark(&registry, HEIR_MARK).ok()?;
    }

    retained.ages.now = wall_clock(&node);
    store.add(retained);
    Some(())
}

fn stored(registry: &Weak<Registry>, topic: &GetRetained) -> Option<Vec<Retained>> {
    let registry = registry.upgrade()?;
    let now = wall_clock(&registry.node.upgrade()?);
    let mut all = lock(&registry.extensions.get::<Inheritance>().store).topics.get(topic)?.clone();
    for retained in &mut all {
        retained.ages.advance_to(now);
    }
    Some(all)
}

impl Extension for Inheritance {
    fn before_leave(&self, local_id: NodeId, _: BeforeLeave) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(registry) = self.registry.get().and_then(Weak::upgrade) else { return };
            let Some(node) = registry.node.upgrade() else { return };

            let publishers = NodeTopics::of(&registry).publishers().all();
            let now = wall_clock(&node);
            let mut all: Vec<_> =
                publishers.iter().filter_map(|publisher| publisher.hand_off(&local_id, now)).collect();
            all.extend(lock(&self.store).topics.values().flatten().cloned());
            // If the heirs run out of room, the topics that have been idle longest are lost.
            all.sort_by_key(|retained| Reverse(retained.last_time()));

            for heir in heirs(&registry, &node, &local_id) {
                send_until_refused(&node, &heir.id, &mut all).await;
            }
            if !all.is_empty() && !stops_alone(&node) {
                tracing::warn!(
                    topics = all.len(),
                    "no peer has taken over the retained messages; they are lost"
                );
            }
        })
    }
}

/// Returns the peers that can inherit messages. The most recently started peer comes first, because a deploy does not
/// replace it again.
fn heirs(registry: &Registry, node: &Cluster, local_id: &NodeId) -> Vec<Arc<Member>> {
    let view = node.view();
    let table = &registry.read().table;
    let can_inherit = |peer: &&Arc<Member>| {
        peer.id != *local_id && peer.versions.protocol.max >= HEIR_VERSION && table.knows(&peer.id)
    };
    let mut heirs: Vec<_> =
        view.all().filter(|member| member.state.is_present()).filter(can_inherit).cloned().collect();
    // The ID breaks ties, so that the messages gather on one heir, which can drop the superseded ones.
    heirs.sort_by_key(|heir| (heir.state, Reverse(heir.started()), heir.id.clone()));
    heirs
}

/// Sends the `unsent` messages to `heir`, and removes those that it has stored.
async fn send_until_refused(node: &Cluster, heir: &NodeId, unsent: &mut Vec<Retained>) {
    let peer = unlogged(peer_at(node, heir.clone(), DEFAULT_HANDLER));
    let mut results = Vec::new();
    for batch in unsent.chunks_mut(BATCH) {
        let mut requests = Vec::new();
        for retained in batch {
            retained.ages.advance_to(wall_clock(node));
            requests.push(ask(&peer, &*retained));
        }
        let batch_results = join_all(requests).await;
        let is_refused = !batch_results.contains(&Some(true));
        results.extend(batch_results);
        if is_refused {
            break;
        }
    }

    let mut results = results.into_iter();
    unsent.retain(|_| results.next() != Some(Some(true)));
}

/// Sends a request once the queue has room, because a node can have thousands of topics.
async fn ask<M: PeerMessage>(peer: &Peer, request: &M) -> Option<M::Result> {
    peer.ask_wait(request, MERGE_TIMEOUT).await.ok()?.await.ok()
}

/// Returns whether a hub that opens now must [`fetch`] messages.
pub(super) fn may_have_heirs(registry: &Registry) -> bool {
    !*registry.is_complete.borrow() || registry.read().table.of_name(HEIR_MARK).next().is_some()
}

/// Passes the messages that the heirs have for a topic to `replay`, possibly twice. Returns whether all heirs have
/// responded.
pub(super) async fn fetch(registry: &Registry, topic: GetRetained, replay: impl Fn(Retained)) -> bool {
    let _ = registry.is_complete.subscribe().wait_for(|is_complete| *is_complete).await;
    for _ in 0..FETCH_ATTEMPTS {
        let heirs: Vec<_> = registry.read().table.of_name(HEIR_MARK).map(|mark| mark.node.clone()).collect();
        let requests = heirs.into_iter().map(|heir| async {
            let peer = peer_at(&registry.node.upgrade()?, heir, DEFAULT_HANDLER).with_trace_context(None);
            for mut retained in ask(&peer, &topic).await? {
                retained.ages.now = wall_clock(&registry.node.upgrade()?);
                replay(retained);
            }
            Some(())
        });
        if join_all(requests).await.iter().all(Option::is_some) {
            return true;
        }
        tokio::time::sleep(FETCH_BACKOFF).await;
    }
    false
}
