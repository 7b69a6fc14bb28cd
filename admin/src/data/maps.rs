//! The sizes and the health of all shared maps.

use actix_memberlist::Cluster;
use actix_memberlist::internal::lock;
use actix_memberlist::metrics::MapMetrics;
use serde::{Deserialize, Serialize};

use super::handle::ClusterData;
use super::survey::{Status, Survey, own_name, survey};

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
    /// The size limit, in bytes. Maps without options share one limit.
    pub budget: u64,
    /// The used percentage of the limit, rounded down.
    pub percent_full: u64,
    /// The members that have the map open.
    pub holders: Vec<String>,
    /// The problems of single copies, such as `not saved on web-2`.
    pub problems: Vec<String>,
}

impl MapStatus {
    fn of_copy(node: &str, name: &str, map: &MapMetrics) -> Self {
        let problems = [
            (map.is_save_failing, "not saved"),
            (!map.is_synced, "not synced"),
            (!map.differing_holders.is_empty(), "differs"),
        ];
        Self {
            name: name.to_owned(),
            is_exposed: false,
            entries: map.entries,
            bytes: map.bytes,
            budget: map.budget,
            percent_full: map.budget_used.saturating_mul(100).checked_div(map.budget).unwrap_or(0),
            holders: vec![node.to_owned()],
            problems: problems
                .iter()
                .filter(|(has, _)| *has)
                .map(|(_, what)| format!("{what} on {node}"))
                .collect(),
        }
    }
}

impl Status for MapStatus {
    const SUBJECT: &str = "maps";

    async fn of_node(node: &Cluster) -> Vec<Self> {
        let own = own_name(node);
        node.metrics().maps.iter().map(|(name, map)| Self::of_copy(&own, name, map)).collect()
    }

    fn key(&self) -> String {
        self.name.clone()
    }

    fn merge(&mut self, mut other: Self) {
        if (other.percent_full, other.bytes) > (self.percent_full, self.bytes) {
            std::mem::swap(self, &mut other);
        }
        for (all, more) in [(&mut self.holders, other.holders), (&mut self.problems, other.problems)] {
            all.extend(more);
            all.sort();
        }
    }
}

impl ClusterData {
    /// Returns the shared maps, sets, cells and counters of all members, ordered by name.
    pub async fn maps(&self) -> Survey<MapStatus> {
        let mut maps = survey::<MapStatus>(&self.node).await;
        let exposed = lock(&self.maps);
        maps.items.iter_mut().for_each(|map| map.is_exposed = exposed.contains_key(&map.name));
        maps
    }
}
