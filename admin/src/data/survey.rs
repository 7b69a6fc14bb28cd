//! Surveys, which collect the status of one kind of data from the members, and merge their responses.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use actix::Message;
use actix_memberlist::{Cluster, PeerMessage, Select};
use futures_util::StreamExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Maximum number of peers that a survey asks, because each of them needs a connection.
const MAX_PEERS: usize = 256;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

/// The merged status of one kind of data on all members.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Survey<T> {
    /// The maps, jobs, groups of actors or topics.
    pub items: Vec<T>,
    /// The members that did not respond. They are unresponsive, or have no admin routes. A survey waits 4 s for each
    /// response.
    pub missing: Vec<String>,
    /// The number of members that were not asked, because a survey covers at most 256 peers.
    pub unasked: usize,
}

/// Asks a node for its part of a survey. The response is a JSON array, so that other versions can ignore unknown
/// fields.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
#[peer_message(library, kind = "memberlist.data/1")]
pub(crate) struct AskData {
    /// The [`Status::SUBJECT`] of the requested kind of data.
    pub(super) subject: String,
}

/// The status of one item, on one node or merged from several nodes.
pub(crate) trait Status: Serialize + DeserializeOwned {
    /// The name of this kind of data in a request.
    const SUBJECT: &str;

    /// Returns the items of one node.
    fn of_node(node: &Cluster) -> impl Future<Output = Vec<Self>> + Send;

    /// Returns the key that identifies the item across nodes.
    fn key(&self) -> String;

    /// Merges in the status that another node has reported for the same item.
    fn merge(&mut self, other: Self);
}

/// Collects the items of this node and of its live peers, ordered by key.
pub(super) async fn survey<T: Status>(node: &Cluster) -> Survey<T> {
    let view = node.view();
    let mut peers: Vec<_> =
        view.alive().map(|member| member.id.clone()).filter(|id| *id != view.local().id).collect();
    let unasked = peers.len().saturating_sub(MAX_PEERS);
    peers.truncate(MAX_PEERS);

    let request = AskData { subject: T::SUBJECT.to_owned() };
    let responses = node.ask_all(Select::Only(peers), &request, RESPONSE_TIMEOUT);
    let (mut items, mut responses) = tokio::join!(T::of_node(node), responses.collect::<Vec<_>>());
    // The result must not depend on the order in which the responses arrive.
    responses.sort_by(|(left_id, _), (right_id, _)| left_id.cmp(right_id));

    let mut missing = Vec::new();
    for (id, response) in responses {
        let peer_items = response.ok().and_then(|json| serde_json::from_str::<Vec<T>>(&json).ok());
        match peer_items {
            Some(peer_items) => items.extend(peer_items),
            None => missing.push(id.name().to_owned()),
        }
    }
    Survey { items: merge_by_key(items), missing, unasked }
}

fn merge_by_key<T: Status>(items: Vec<T>) -> Vec<T> {
    let mut merged = BTreeMap::<String, T>::new();
    for item in items {
        match merged.entry(item.key()) {
            Entry::Vacant(entry) => {
                entry.insert(item);
            }
            Entry::Occupied(mut entry) => entry.get_mut().merge(item),
        }
    }
    merged.into_values().collect()
}

pub(super) fn local_name(node: &Cluster) -> String {
    node.view().local().name().to_owned()
}
