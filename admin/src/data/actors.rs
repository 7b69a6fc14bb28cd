//! The keyed actors of all members.

use std::collections::BTreeMap;

use actix_memberlist::{Cluster, NodeId};
use actix_memberlist_services::MAX_KEY;
use serde::{Deserialize, Serialize};

use super::error::DataError;
use super::handle::ClusterData;
use super::survey::{Status, Survey, own_name, survey};

/// The lease of a fenced job has the metrics of keyed actors, under a name with this prefix.
const JOB_PREFIX: &str = "job/";

/// The status of a named group of keyed actors.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ActorStatus {
    /// The name of the group.
    pub name: String,
    /// The number of keys that have an actor, a kept state or pending requests.
    pub keys: u64,
    /// The number of those keys on each host.
    pub hosts: BTreeMap<String, u64>,
    /// The number of states that the crash of one host could lose, because they have no backup.
    pub states_at_risk: u64,
    /// The number of states that the running hosts have lost since they started.
    pub lost_states: u64,
    /// The number of slots (of 1,024) that those hosts have opened without their states, because both copies were gone.
    pub lost_slots: u64,
}

impl Status for ActorStatus {
    const SUBJECT: &str = "actors";

    async fn of_node(node: &Cluster) -> Vec<Self> {
        let groups = node.metrics().keyed.into_iter().filter(|(name, _)| !name.starts_with(JOB_PREFIX));
        let statuses = groups.map(|(name, keyed)| Self {
            name: name.to_string(),
            keys: keyed.keys,
            hosts: [(own_name(node), keyed.keys)].into(),
            states_at_risk: keyed.states.max(keyed.unprotected_states),
            lost_states: keyed.lost_states.values().sum(),
            lost_slots: keyed.events.get("lost_slot").copied().unwrap_or(0),
        });
        statuses.collect()
    }

    fn key(&self) -> String {
        self.name.clone()
    }

    fn merge(&mut self, other: Self) {
        self.keys = self.keys.saturating_add(other.keys);
        self.hosts.extend(other.hosts);
        self.states_at_risk = self.states_at_risk.saturating_add(other.states_at_risk);
        self.lost_states = self.lost_states.saturating_add(other.lost_states);
        self.lost_slots = self.lost_slots.saturating_add(other.lost_slots);
    }
}

impl ClusterData {
    /// Returns the groups of keyed actors of all members, ordered by name.
    pub async fn actors(&self) -> Survey<ActorStatus> {
        survey(&self.node).await
    }

    /// Returns the node that owns `key` in the group `name`, or is about to own it. This starts no actor.
    ///
    /// # Errors
    /// Returns a [`DataError`] if the group has no host, the key is too long, or this node has no services.
    pub fn owner_of(&self, name: &str, key: &str) -> Result<NodeId, DataError> {
        if key.len() > MAX_KEY {
            return Err(DataError::Invalid(format!(
                "the key is too long: {} bytes (max {MAX_KEY})",
                key.len()
            )));
        }
        let owner = self.services()?.keys(name).at(key).node();
        owner.ok_or_else(|| DataError::NotFound(format!("no replica hosts keyed actors named {name:?}")))
    }
}
