//! A shared map that is opened on request, so that a test controls when a replica becomes a holder.

use std::cell::OnceCell;
use std::ops::Range;
use std::time::Duration;

use actix_memberlist::{Cluster, MapOptions, SharedMap};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Result;

const NAME: &str = "sessions";

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    Open,
    Insert(Range<u32>),
    Remove(Range<u32>),
    /// Returns the sorted keys of the entries that have the expected value.
    Read,
    OpenWithTtl,
    /// Returns the number of tombstones, and the bytes that do not count towards the budget.
    Tombstones,
    /// Returns whether the flush was complete, and the names of the holders that confirmed it.
    Flush,
}

#[derive(Default)]
pub struct Sessions(OnceCell<SharedMap<u32, String>>);

/// Returns a value long enough that a few thousand entries span several pages.
fn value(key: u32) -> String {
    format!("{key:0200}")
}

impl Sessions {
    pub async fn execute(&self, node: &Cluster, action: Action) -> Result<Value> {
        let map = || self.0.get().ok_or("the map is not open");
        let keep = |map| self.0.set(map).map_err(|_| "the map is already open");
        let is_opening = map().is_err();
        match action {
            Action::Open => keep(node.shared_map_with(NAME, MapOptions::new()).await?)?,
            Action::Insert(keys) => {
                for key in keys {
                    map()?.insert(key, value(key))?;
                }
            }
            Action::Remove(keys) => {
                for key in keys {
                    map()?.remove(&key)?;
                }
            }
            Action::Read => {
                let entries = map()?.to_vec().into_iter().filter(|(key, found)| *found == value(*key));
                let mut keys: Vec<_> = entries.map(|(key, _)| key).collect();
                keys.sort_unstable();
                return Ok(json!(keys));
            }
            Action::OpenWithTtl => {
                let options = MapOptions::new().ttl(Duration::from_hours(1));
                keep(node.shared_map_with(NAME, options).await?)?;
            }
            Action::Tombstones => {
                let map = &node.metrics().maps[NAME];
                return Ok(json!([map.tombstones, map.bytes - map.budget_used]));
            }
            Action::Flush => {
                let report = map()?.flush(super::TIMEOUT).await;
                let confirmed: Vec<_> = report.confirmed.iter().map(|holder| holder.name()).collect();
                return Ok(json!({ "is_complete": report.is_complete(), "confirmed": confirmed }));
            }
        }

        // On a busy machine, opening a map can reach its time limit before the entries have arrived.
        if is_opening {
            map()?.synced().await?;
        }
        Ok(Value::Null)
    }
}
