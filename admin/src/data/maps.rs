//! The sizes and the health of all shared maps.
//!
//! Each member that has a map open, a holder, has its own copy. A survey merges the statuses of all copies.

use actix_memberlist::Cluster;
use actix_memberlist::internal::lock;
use actix_memberlist::metrics::MapMetrics;
use serde::{Deserialize, Serialize};

use super::handle::ClusterData;
use super::survey::{Status, Survey, local_name, survey};

/// The status of a shared map, set, cell or counter. The sizes are those of the fullest copy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct MapStatus {
    /// The name of the map.
    pub name: String,
    /// Whether the application has exposed the map's contents on this node.
    #[serde(rename = "exposed")]
    pub is_exposed: bool,
    /// The number of entries.
    pub entries: u64,
    /// The size of the entries and tombstones, in bytes.
    pub bytes: u64,
    /// The size limit, in bytes.
    pub budget: u64,
    /// The used percentage of the limit, rounded down.
    pub percent_full: u64,
    /// The members that have the map open.
    pub holders: Vec<String>,
    /// The problems of single copies, such as `not saved on web-2`.
    pub problems: Vec<String>,
}

impl MapStatus {
    /// Returns the status of the copy on the member `node`.
    fn of_copy(node: &str, name: &str, metrics: &MapMetrics) -> Self {
        let mut problems = Vec::new();
        if metrics.is_save_failing {
            problems.push(format!("not saved on {node}"));
        }
        if !metrics.is_synced {
            problems.push(format!("not synced on {node}"));
        }
        if !metrics.differing_holders.is_empty() {
            problems.push(format!("differs on {node}"));
        }

        Self {
            name: name.to_owned(),
            is_exposed: false,
            entries: metrics.entries,
            bytes: metrics.bytes,
            budget: metrics.budget,
            percent_full: percent_full(metrics),
            holders: vec![node.to_owned()],
            problems,
        }
    }
}

/// Returns the used percentage of a map's size limit, rounded down. A limit of zero gives 0.
pub(super) fn percent_full(metrics: &MapMetrics) -> u64 {
    metrics.budget_used.saturating_mul(100).checked_div(metrics.budget).unwrap_or(0)
}

impl Status for MapStatus {
    const SUBJECT: &str = "maps";

    async fn of_node(node: &Cluster) -> Vec<Self> {
        let local_name = local_name(node);
        let maps = node.metrics().maps;
        maps.iter().map(|(name, metrics)| Self::of_copy(&local_name, name, metrics)).collect()
    }

    fn key(&self) -> String {
        self.name.clone()
    }

    fn merge(&mut self, mut other: Self) {
        // The fuller copy provides the sizes.
        let is_other_fuller = (other.percent_full, other.bytes) > (self.percent_full, self.bytes);
        if is_other_fuller {
            std::mem::swap(self, &mut other);
        }

        self.holders.extend(other.holders);
        self.holders.sort();
        self.problems.extend(other.problems);
        self.problems.sort();
    }
}

impl ClusterData {
    /// Returns the shared maps, sets, cells and counters of all members, ordered by name.
    pub async fn maps(&self) -> Survey<MapStatus> {
        let mut maps = survey::<MapStatus>(&self.node).await;
        let exposed = lock(&self.maps);
        for map in &mut maps.items {
            map.is_exposed = exposed.contains_key(&map.name);
        }
        maps
    }
}
