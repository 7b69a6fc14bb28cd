//! The sessions of the exposed session stores.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use actix_memberlist::internal::lock;
use actix_memberlist_services::internal::{end_sessions_where, session_field};
use actix_memberlist_services::session::ClusterSessionStore;
use serde::Serialize;
use serde_json::{Map, Value};

use super::error::DataError;
use super::handle::ClusterData;
use super::map_file::quoted;

/// The limits on the field names that are counted and listed, because an application may generate names.
const MAX_COUNTED_FIELDS: usize = 1000;
const MAX_LISTED_FIELDS: usize = 20;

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
    /// If there are sessions, but none has `field`, [`DataError::Invalid`] lists the names of their fields.
    pub async fn end_sessions(&self, field: &str, value: &str) -> Result<usize, DataError> {
        let stores = self.session_stores()?;
        check_field(&stores, field).await?;

        // The store itself matches the text of an integer with that integer.
        let parsed = serde_json::from_str::<Value>(value).ok();
        let parsed = parsed.filter(|parsed| parsed.as_u64().is_none_or(|number| number.to_string() != value));
        let mut ended = 0;
        let mut result = Ok(());
        for store in &stores {
            for value in parsed.iter().chain([&Value::from(value)]) {
                // One failure must not spare the remaining sessions.
                result =
                    result.and(end_sessions_where(store, field, value).await.map(|count| ended += count));
            }
        }
        result?;
        Ok(ended)
    }

    /// Ends every session of each exposed store, as [`ClusterSessionStore::end_all`] does, and returns their number.
    ///
    /// # Errors
    /// Returns a [`DataError`] if no store is exposed, or if some sessions may remain valid.
    pub async fn end_all_sessions(&self) -> Result<usize, DataError> {
        let mut ended = 0;
        let mut result = Ok(());
        for store in self.session_stores()? {
            // One failure must not spare the remaining stores.
            result = result.and(store.end_all().await.map(|count| ended += count));
        }
        result?;
        Ok(ended)
    }

    fn session_stores(&self) -> Result<Vec<ClusterSessionStore>, DataError> {
        let stores: Vec<_> = lock(&self.session_stores).values().cloned().collect();
        let why = "the application exposes no session store on this node; see `ClusterData::expose_sessions`";
        if stores.is_empty() { Err(DataError::NotExposed(why.to_owned())) } else { Ok(stores) }
    }
}

/// Fails if `field` appears to be misspelt.
async fn check_field(stores: &[ClusterSessionStore], field: &str) -> Result<(), DataError> {
    let mut is_known = false;
    let mut others = FieldNames::default();
    let mut visit = |state: &Map<String, Value>| {
        is_known = is_known || session_field(state, field).is_some();
        if !is_known {
            others.add(state);
        }
        false
    };
    for store in stores {
        // An incomplete search proves nothing. Ending the sessions reports the error.
        if store.end_matching(&mut visit).await.is_err() {
            return Ok(());
        }
    }

    // Without any session, nothing suggests a mistake.
    if is_known || others.0.is_empty() {
        return Ok(());
    }
    let known = others.most_common();
    Err(DataError::Invalid(format!("no session has the field {} (fields: {known})", quoted(field))))
}

/// The number of sessions that have each field, by the field's quoted name.
#[derive(Default)]
struct FieldNames(BTreeMap<String, usize>);

impl FieldNames {
    fn add(&mut self, state: &Map<String, Value>) {
        for name in state.keys().map(|name| quoted(name)) {
            if self.0.len() < MAX_COUNTED_FIELDS || self.0.contains_key(&name) {
                *self.0.entry(name).or_default() += 1;
            }
        }
    }

    fn most_common(&self) -> String {
        let mut names: Vec<_> = self.0.keys().map(String::as_str).collect();
        names.sort_by_key(|name| Reverse(self.0[*name]));
        if names.len() > MAX_LISTED_FIELDS {
            names.truncate(MAX_LISTED_FIELDS);
            names.push("and more");
        }
        names.join(", ")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn generated_field_names_are_bounded_and_do_not_hide_a_common_field() {
        let mut names = FieldNames::default();
        for number in 0..2000 {
            names.add(json!({ format!("form-{number}"): 1, "user": "ann" }).as_object().unwrap());
        }

        let listed = names.most_common();
        assert!(listed.starts_with(r#""user", "form-0", "#) && listed.ends_with("and more"), "{listed}");
        assert_eq!(listed.matches(", ").count(), MAX_LISTED_FIELDS);
        assert_eq!(names.0.len(), MAX_COUNTED_FIELDS);
    }
}
