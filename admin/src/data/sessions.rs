//! The sessions of the exposed session stores.

use actix_memberlist::internal::lock;
use actix_memberlist_services::session::ClusterSessionStore;
use serde::Serialize;
use serde_json::Value;

use super::error::DataError;
use super::handle::ClusterData;

/// The status of a session store, according to this node's copy.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct SessionStatus {
    /// The name of the store.
    pub name: String,
    /// The number of sessions that have neither expired nor ended.
    pub sessions: usize,
    /// The percentage of the store's size limit that those sessions use which cannot be evicted without a logout.
    pub percent_full: u64,
    /// The number of sessions in use that this node has evicted because the store was full.
    pub evicted: u64,
}

impl ClusterData {
    /// Counts the sessions of each exposed store.
    ///
    /// # Errors
    /// Returns a [`DataError`] if no store is exposed, or if a store is not synced.
    pub async fn sessions(&self) -> Result<Vec<SessionStatus>, DataError> {
        let (mut maps, mut all) = (self.node.metrics().maps, Vec::new());
        for store in self.session_stores()? {
            let sessions = store.count().await.map_err(|error| DataError::Refused(error.to_string()))?;
            let map = maps.remove(store.name()).unwrap_or_default();
            let percent_full = map.budget_used.saturating_mul(100).checked_div(map.budget).unwrap_or(0);
            all.push(SessionStatus {
                name: store.name().to_owned(),
                sessions,
                percent_full,
                evicted: map.evictions_in_use,
            });
        }
        Ok(all)
    }

    /// Ends the sessions that have `value` under `field` in any exposed store, and returns their number.
    ///
    /// `field` is as in [`ClusterSessionStore::end_where`]. The text `42` matches both the string and the number.
    ///
    /// # Errors
    /// Returns a [`DataError`] if no store is exposed, or if some matching sessions may remain valid.
    pub async fn end_sessions(&self, field: &str, value: &str) -> Result<usize, DataError> {
        let parsed = serde_json::from_str::<Value>(value).ok();
        let mut ended = 0;
        for store in self.session_stores()? {
            ended += store.end_where(field, value).await?;
            if let Some(parsed) = &parsed {
                ended += store.end_where(field, parsed).await?;
            }
        }
        Ok(ended)
    }

    fn session_stores(&self) -> Result<Vec<ClusterSessionStore>, DataError> {
        let stores: Vec<_> = lock(&self.session_stores).values().cloned().collect();
        let why = "the application exposes no session store on this node; see `ClusterData::expose_sessions`";
        if stores.is_empty() { Err(DataError::NotExposed(why.to_owned())) } else { Ok(stores) }
    }
}
