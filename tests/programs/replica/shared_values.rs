//! One shared value of each kind.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use actix_memberlist::{Cluster, MapOptions, SharedCell, SharedCounter, SharedMap, SharedSet};
use serde_json::{Value, json};

use super::Result;
use super::entries::Entry;

pub struct SharedValues {
    map: SharedMap<String, Entry>,
    set: SharedSet<String>,
    cell: SharedCell<String>,
    counter: SharedCounter,
}

impl SharedValues {
    /// With a `dir`, the map has a file there.
    pub async fn open(node: &Cluster, dir: Option<&Path>) -> Result<Self> {
        let map_options = dir.map_or_else(MapOptions::new, |dir| MapOptions::new().persist(dir.join("map")));
        Ok(Self {
            map: node.shared_map_with("map", map_options).await?,
            set: node.shared_set_with("set", MapOptions::new()).await?,
            cell: node.shared_cell_with("cell", MapOptions::new()).await?,
            counter: node.shared_counter_with("counter", MapOptions::new()).await?,
        })
    }

    pub fn write(&self, label: String, replaces: Option<String>) -> Result<()> {
        if let Some(old) = replaces {
            self.map.remove(&old)?;
            self.set.remove(&old)?;
        }
        self.map.insert(label.clone(), Entry::new(label.len() as u64))?;
        self.set.insert(label.clone())?;
        self.cell.set(label)?;
        Ok(self.counter.add(1)?)
    }

    pub fn clear_counter(&self) -> Result<()> {
        Ok(self.counter.clear()?)
    }

    pub fn read(&self) -> Value {
        json!({
            "map": BTreeMap::from_iter(self.map.to_vec().into_iter().map(|(label, entry)| (label, entry.number))),
            "set": BTreeSet::from_iter(self.set.to_vec()),
            "cell": self.cell.get(),
            "counter": self.counter.get(),
        })
    }
}
