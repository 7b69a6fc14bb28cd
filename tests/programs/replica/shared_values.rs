//! One shared value of each kind.

use std::collections::{BTreeMap, BTreeSet};

use actix_memberlist::{Cluster, MapOptions, SharedCell, SharedCounter, SharedMap, SharedSet};
use serde_json::{Value, json};

use super::Result;

pub struct SharedValues {
    map: SharedMap<String, usize>,
    set: SharedSet<String>,
    cell: SharedCell<String>,
    counter: SharedCounter,
}

impl SharedValues {
    pub async fn open(node: &Cluster) -> Result<Self> {
        Ok(Self {
            map: node.shared_map_with("map", MapOptions::new()).await?,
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
        self.map.insert(label.clone(), label.len())?;
        self.set.insert(label.clone())?;
        self.cell.set(label)?;
        Ok(self.counter.add(1)?)
    }

    pub fn read(&self) -> Value {
        json!({
            "map": BTreeMap::from_iter(self.map.to_vec()),
            "set": BTreeSet::from_iter(self.set.to_vec()),
            "cell": self.cell.get(),
            "counter": self.counter.get(),
        })
    }
}
