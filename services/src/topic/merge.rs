//! Merges the retained messages of several publishers into the order of their publication.
//!
//! Each publisher replays its messages to a new hub on its own. The hub holds them back, asks the publishers when
//! they published them, and passes them on once all replays have arrived.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use actix::{Message, MessageResponse};
use actix_memberlist::{Cluster, NodeId, PeerMessage};
use serde::{Deserialize, Serialize};

use super::TopicKey;
use super::publication::Position;

/// How long a hub waits for the replays. A publisher that is slower adds its messages later.
pub(super) const MERGE_TIMEOUT: Duration = Duration::from_secs(2);

/// The merge ends early at this number of messages, or at `MAX_BYTES`.
const MAX_HELD: usize = 8192;
const MAX_BYTES: usize = 16 << 20;

/// Asks a node when it published the messages that it retains for a topic.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Ages>")]
#[peer_message(kind = "services.ages/1")]
pub(super) struct GetAges {
    pub(super) topic: Arc<str>,
    pub(super) kind: String,
}

/// The ages of a publisher's latest messages. All times are in microseconds.
#[derive(Clone, MessageResponse, Serialize, Deserialize)]
pub(super) struct Ages {
    /// The position of the oldest of these messages.
    pub(super) first: Position,
    pub(super) ages: Vec<u64>,
    /// The time since 1970 to which the ages refer.
    pub(super) now: u64,
}

/// Returns the node's wall-clock time, in microseconds since 1970.
pub(super) fn wall_clock(node: &Cluster) -> u64 {
    node.now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
}

/// The ages of a publisher's messages, which refer to a time on this node's clock.
#[derive(Clone)]
pub(super) struct PublishingTimes(NodeId, Ages);

impl PublishingTimes {
    /// Returns `None` if the node `id` retains nothing for the topic, or does not respond.
    pub(super) fn fetch(
        node: &Cluster,
        id: NodeId,
        (topic, kind): &TopicKey,
    ) -> impl Future<Output = Option<Self>> + Send + use<> {
        let peer = if node.view().local().id == id { Some(node.loopback()) } else { node.peer(&id) };
        let (request, asked, node) =
            (GetAges { topic: topic.clone(), kind: (*kind).into() }, wall_clock(node), node.downgrade());
        async move {
            let mut ages = peer?.with_trace_context(None).ask(&request, MERGE_TIMEOUT).await.ok()??;
            // The publisher responded in this interval. A clock that disagrees is wrong, and is corrected.
            ages.now = ages.now.max(asked).min(wall_clock(&node.upgrade()?));
            Some(Self(id, ages))
        }
    }
}

impl Ages {
    /// Returns when a message was published. The result never decreases from one message to the next.
    fn time_of(&self, at: Position) -> u64 {
        if at.epoch != self.first.epoch {
            return if at.epoch < self.first.epoch { 0 } else { u64::MAX };
        }
        let index = usize::try_from(at.number.saturating_sub(self.first.number)).unwrap_or(usize::MAX);
        self.ages.get(index).map_or(u64::MAX, |age| self.now.saturating_sub(*age))
    }
}

/// The messages that a new hub holds back.
pub(super) struct Merge<T> {
    held: Vec<(NodeId, Position, T)>,
    bytes: usize,
    /// The number of nodes that have not responded yet.
    unanswered: usize,
    ages: BTreeMap<NodeId, Ages>,
}

impl<T> Merge<T> {
    pub(super) fn new(asked: usize) -> Self {
        Self { held: Vec::new(), bytes: 0, unanswered: asked, ages: BTreeMap::new() }
    }

    pub(super) fn hold(&mut self, from: NodeId, at: Position, bytes: usize, message: T) {
        self.held.push((from, at, message));
        self.bytes += bytes;
    }

    pub(super) fn add_response(&mut self, times: Option<PublishingTimes>) {
        self.unanswered -= 1;
        self.ages.extend(times.map(|PublishingTimes(node, ages)| (node, ages)));
    }

    pub(super) fn is_complete(&self, has_replayed: impl Fn(&NodeId) -> bool) -> bool {
        self.unanswered == 0 && self.ages.keys().all(has_replayed)
            || self.held.len() >= MAX_HELD
            || self.bytes >= MAX_BYTES
    }

    /// Returns the messages in the order of their publication. The messages without a known time come last.
    pub(super) fn into_ordered(mut self) -> impl Iterator<Item = T> {
        // The sort is stable, so each publisher's messages stay in order.
        self.held.sort_by_cached_key(|(from, at, _)| {
            self.ages.get(from).map_or(u64::MAX, |ages| ages.time_of(*at))
        });
        self.held.into_iter().map(|(.., message)| message)
    }
}
