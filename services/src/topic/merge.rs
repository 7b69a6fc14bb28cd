//! Merges the retained messages of several publishers into the order of their publication.
//!
//! Each publisher replays its messages to a new hub on its own. The hub holds the messages back, asks the publishers
//! when they published them, and passes them on once all replays have arrived.

use std::cmp::Ordering;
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

/// The time that is assumed for a message whose publishing time is unknown, so that it comes last.
const LATEST_TIME: u64 = u64::MAX;

/// Asks a node when it published the messages that it retains for a topic.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Ages>")]
#[peer_message(library, kind = "services.ages/1")]
pub(super) struct GetAges {
    pub(super) topic: Arc<str>,
    pub(super) kind: String,
}

/// The ages of a publisher's latest messages. All times are in microseconds.
#[derive(Clone, MessageResponse, Serialize, Deserialize)]
pub(super) struct Ages {
    /// The position of the oldest of these messages.
    pub(super) first: Position,
    /// One age for each message from `first` onwards.
    pub(super) ages: Vec<u64>,
    /// The time since 1970 to which the ages refer.
    pub(super) now: u64,
}

/// Returns the node's wall-clock time, in microseconds since 1970.
pub(super) fn wall_clock(node: &Cluster) -> u64 {
    node.now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
}

/// The ages of a publisher's messages, which refer to a time on this node's clock.
pub(super) struct PublishingTimes {
    publisher: NodeId,
    ages: Ages,
}

impl PublishingTimes {
    /// Requests the times from `publisher`. Returns `None` if that node retains nothing for the topic, or does not
    /// respond.
    pub(super) fn fetch(
        node: &Cluster,
        publisher: NodeId,
        (topic, kind): &TopicKey,
    ) -> impl Future<Output = Option<Self>> + Send + use<> {
        let is_local = node.view().local().id == publisher;
        let peer = if is_local { Some(node.loopback()) } else { node.peer(&publisher) };
        let request = GetAges { topic: topic.clone(), kind: (*kind).into() };
        let requested_at = wall_clock(node);
        let node = node.downgrade();

        async move {
            let peer = peer?.with_trace_context(None);
            let Ok(Some(mut ages)) = peer.ask(&request, MERGE_TIMEOUT).await else { return None };
            let received_at = wall_clock(&node.upgrade()?);

            // The publisher responded between these two times. If its clock disagrees, that clock is wrong.
            ages.now = ages.now.max(requested_at).min(received_at);
            Some(Self { publisher, ages })
        }
    }
}

impl Ages {
    /// Returns when the messages were published, oldest first.
    pub(super) fn times(&self) -> impl DoubleEndedIterator<Item = u64> {
        self.ages.iter().map(|age| self.now.saturating_sub(*age))
    }

    /// Makes the ages refer to a later time on the same clock.
    pub(super) fn advance_to(&mut self, now: u64) {
        for age in &mut self.ages {
            *age = age.saturating_add(now.saturating_sub(self.now));
        }
        self.now = now;
    }

    /// Returns when a message was published. The result never decreases from one message to the next.
    fn time_of(&self, position: Position) -> u64 {
        // A message from before the publisher restarted its numbers comes first, and one from after that comes last.
        match position.epoch.cmp(&self.first.epoch) {
            Ordering::Less => return 0,
            Ordering::Greater => return LATEST_TIME,
            Ordering::Equal => {}
        }

        let offset = position.number.saturating_sub(self.first.number);
        let index = usize::try_from(offset).unwrap_or(usize::MAX);
        match self.ages.get(index) {
            Some(age) => self.now.saturating_sub(*age),
            None => LATEST_TIME,
        }
    }
}

/// The messages that a new hub holds back.
pub(super) struct Merge<T> {
    held: Vec<Held<T>>,
    held_bytes: usize,
    /// The number of nodes that have not responded yet.
    pending_responses: usize,
    pub(super) ages: BTreeMap<NodeId, Ages>,
}

struct Held<T> {
    from: NodeId,
    position: Position,
    message: T,
}

impl<T> Merge<T> {
    pub(super) fn new(pending_responses: usize) -> Self {
        Self { held: Vec::new(), held_bytes: 0, pending_responses, ages: BTreeMap::new() }
    }

    pub(super) fn hold(&mut self, from: NodeId, position: Position, bytes: usize, message: T) {
        self.held.push(Held { from, position, message });
        self.held_bytes += bytes;
    }

    pub(super) fn add_response(&mut self, response: Option<PublishingTimes>) {
        self.pending_responses -= 1;
        if let Some(PublishingTimes { publisher, ages }) = response {
            self.ages.insert(publisher, ages);
        }
    }

    pub(super) fn has_all_replays(&self, has_replayed: impl Fn(&NodeId) -> bool) -> bool {
        self.pending_responses == 0 && self.ages.keys().all(has_replayed)
    }

    pub(super) fn is_full(&self) -> bool {
        self.held.len() >= MAX_HELD || self.held_bytes >= MAX_BYTES
    }

    /// Returns the messages in the order of their publication. The messages without a known time come last.
    pub(super) fn into_ordered(mut self) -> impl Iterator<Item = T> {
        // The sort is stable, so each publisher's messages stay in order.
        self.held.sort_by_cached_key(|held| match self.ages.get(&held.from) {
            Some(ages) => ages.time_of(held.position),
            None => LATEST_TIME,
        });
        self.held.into_iter().map(|held| held.message)
    }
}
