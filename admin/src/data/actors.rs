//! The keyed actors (virtual actors) of all members, and the commands that find or delete the actor of one key.
//!
//! The keys of a group are divided into slots (shards). The states of a slot have two copies: one on the host that
//! runs the actors, and one on a backup host.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::{Cluster, NodeId};
use actix_memberlist_services::{KeyedError, MAX_KEY, NotHandled};
use serde::{Deserialize, Serialize};

use super::error::DataError;
use super::handle::ClusterData;
use super::survey::{Status, Survey, local_name, survey};

/// The lease of a fenced singleton or scheduled job has the metrics of keyed actors, under a name with this
/// prefix.
const JOB_PREFIX: &str = "job/";

/// The keys are spread evenly over this many slots.
const SLOTS: u64 = 1024;

/// Timeout for deleting a state. It is long enough for a key to move after a crash, and shorter than the CLI's timeout.
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);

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
    /// The number of states that the running hosts have lost since they started. It is an upper bound, because it
    /// includes states whose survival a host could not confirm.
    pub lost_states: u64,
    /// The number of slots (of 1,024) that those hosts have opened without their states, because both copies were gone.
    pub lost_slots: u64,
    /// The number of slots that lost both copies within the lifetime of a state. This number survives a deploy.
    pub maybe_lost_slots: u64,
    /// The percentage of all keys whose states may be lost because both copies were gone, rounded up.
    pub percent_maybe_lost: u64,
}

impl Status for ActorStatus {
    const SUBJECT: &str = "actors";

    async fn of_node(node: &Cluster) -> Vec<Self> {
        let groups = node.metrics().keyed.into_iter().filter(|(name, _)| !name.starts_with(JOB_PREFIX));

        let statuses = groups.map(|(name, metrics)| Self {
            name: name.to_string(),
            keys: metrics.keys,
            hosts: BTreeMap::from([(local_name(node), metrics.keys)]),
            states_at_risk: metrics.states.max(metrics.unprotected_states),
            lost_states: metrics.lost_states.values().sum(),
            lost_slots: metrics.events.get("lost_slot").copied().unwrap_or(0),
            maybe_lost_slots: metrics.maybe_lost_slots,
            // `ClusterData::actors` computes this after the merge.
            percent_maybe_lost: 0,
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
        self.maybe_lost_slots = self.maybe_lost_slots.saturating_add(other.maybe_lost_slots);
    }
}

impl ClusterData {
    /// Returns the groups of keyed actors of all members, ordered by name.
    pub async fn actors(&self) -> Survey<ActorStatus> {
        let mut groups = survey::<ActorStatus>(&self.node).await;
        for group in &mut groups.items {
            // During a move, two hosts can count the same slot.
            let slots = group.maybe_lost_slots.min(SLOTS);
            group.percent_maybe_lost = (100 * slots).div_ceil(SLOTS);
        }
        groups
    }

    /// Returns the node that owns `key` in the group `name`, or is about to own it. This starts no actor.
    ///
    /// # Errors
    /// Returns a [`DataError`] if the group has no host, the key is too long, or this node has no services.
    pub fn owner_of(&self, name: &str, key: &str) -> Result<NodeId, DataError> {
        if key.len() > MAX_KEY {
            let message = format!("the key is too long: {} bytes (max {MAX_KEY})", key.len());
            return Err(DataError::Invalid(message));
        }

        let group = self.services()?.keys(name);
        let owner = group.at(key).node();
        owner.ok_or_else(|| DataError::NotFound(format!("no replica hosts keyed actors named {name:?}")))
    }

    /// Deletes the kept state of `key` in the group `name`, even if the state is unreadable, and stops its actor.
    /// Returns whether the key had a state, which the route and the CLI report in the JSON field `deleted`. The key's
    /// host must use `keep_state`.
    ///
    /// # Errors
    /// Returns the errors of [`owner_of`](Self::owner_of), [`DataError::Refused`] if the key's host did not execute the
    /// request, and [`DataError::Incomplete`] if the outcome is unknown.
    pub async fn delete_state(&self, name: &str, key: &str) -> Result<bool, DataError> {
        // Without this check, a misspelt name would wait for a host until the timeout.
        self.owner_of(name, key)?;

        let group = self.services()?.keys(name);
        group.at(key).delete_state(DELETE_TIMEOUT).await.map_err(deletion_error)
    }
}

fn deletion_error(error: KeyedError) -> DataError {
    match error {
        KeyedError::Never(NotHandled::NoHandler { node, .. }) => DataError::Refused(format!(
            "nothing was deleted: {} hosts these actors without `keep_state`",
            node.name()
        )),
        KeyedError::Never(reason) => DataError::Refused(format!("nothing was deleted: {reason}")),
        KeyedError::Unknown(reason) => {
            DataError::Incomplete(format!("the state may still exist, so repeat the command: {reason}"))
        }
    }
}
