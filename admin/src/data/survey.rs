//! Collects the status of one kind of data from the members, and merges their answers.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use actix::Message;
use actix_memberlist::{Cluster, PeerMessage, Select};
use futures_util::StreamExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The number of peers that a survey asks, because each of them needs a connection.
const MAX_ASKED: usize = 256;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);

/// The merged status of one kind of data on all members.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Survey<T> {
    /// The maps, jobs, groups of actors or topics.
    pub items: Vec<T>,
    /// The members that did not answer. They are unresponsive, have no admin routes, or run version 0.1.3 or older.
    pub missing: Vec<String>,
    /// The number of members that were not asked, because a survey covers at most 256 peers.
    pub unasked: usize,
}

/// Asks a node for its part of a survey. The reply is a JSON array, so that other versions can ignore unknown fields.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
#[peer_message(kind = "memberlist.data/1")]
pub(crate) struct AskData {
    pub(super) subject: String,
}

/// The status of one item, on one node or merged from several nodes.
pub(crate) trait Status: Serialize + DeserializeOwned {
    const SUBJECT: &str;

    /// Returns the items of one node.
    fn of_node(node: &Cluster) -> impl Future<Output = Vec<Self>> + Send;

    /// Returns the key that identifies the item across nodes.
    fn key(&self) -> String;

    fn merge(&mut self, other: Self);
}

pub(super) async fn survey<T: Status>(node: &Cluster) -> Survey<T> {
    let view = node.view();
    let mut peers: Vec<_> =
        view.alive().map(|member| member.id.clone()).filter(|id| *id != view.local().id).collect();
    let unasked = peers.split_off(peers.len().min(MAX_ASKED)).len();
    let answers =
        node.ask_all(Select::Only(peers), &AskData { subject: T::SUBJECT.to_owned() }, ANSWER_TIMEOUT);
    let (mut parts, mut answers) = tokio::join!(T::of_node(node), answers.collect::<Vec<_>>());
    answers.sort_by(|(one, _), (other, _)| one.cmp(other));
    let mut missing = Vec::new();
    for (id, answer) in answers {
        match answer.ok().and_then(|text| serde_json::from_str::<Vec<T>>(&text).ok()) {
            Some(items) => parts.extend(items),
            None => missing.push(id.name().to_owned()),
        }
    }
    let mut merged = BTreeMap::<_, T>::new();
    for part in parts {
        match merged.entry(part.key()) {
            Entry::Vacant(entry) => _ = entry.insert(part),
            Entry::Occupied(mut entry) => entry.get_mut().merge(part),
        }
    }
    Survey { items: merged.into_values().collect(), missing, unasked }
}

pub(super) fn own_name(node: &Cluster) -> String {
    node.view().local().name().to_owned()
}
