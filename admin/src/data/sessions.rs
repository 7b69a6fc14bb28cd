//! Counts and ends the sessions of the session stores that the application has exposed to operators.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use actix_memberlist::internal::lock;
use actix_memberlist_services::internal::session_field;
use actix_memberlist_services::session::{ClusterSessionStore, SessionError};
use serde::Serialize;
use serde_json::{Map, Value};

use super::error::DataError;
use super::handle::ClusterData;
use super::map_file::quoted;
use super::maps::percent_full;

/// Maximum number of field names that are counted, because an application may generate names.
const MAX_COUNTED_FIELDS: usize = 1000;

/// Maximum number of field names that an error lists.
const MAX_LISTED_FIELDS: usize = 20;

/// The status of a session store, according to this node's copy.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct SessionStatus {
    /// The name of the store.
    pub name: String,
    /// The number of sessions that have neither expired nor ended.
    pub sessions: usize,
    /// The used percentage of the store's size limit. Only sessions that cannot be evicted without a logout count.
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
        // A store keeps its sessions in a shared map with the store's name.
        let mut metrics_by_map = self.node.metrics().maps;

        let mut statuses = Vec::new();
        for store in self.session_stores()? {
            let sessions = store.count().await.map_err(|error| DataError::Refused(error.to_string()))?;
            let metrics = metrics_by_map.remove(store.name()).unwrap_or_default();
            statuses.push(SessionStatus {
                name: store.name().to_owned(),
                sessions,
                percent_full: percent_full(&metrics),
                evicted: metrics.evictions_in_use,
            });
        }
        Ok(statuses)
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

        let values = interpretations(value);
        let mut total = EndedSessions::default();
        for store in &stores {
            for value in &values {
                let outcome = store.end_where(field, value).await;
                total.add(outcome);
            }
        }
        total.into_result()
    }

    /// Ends every session of each exposed store, as [`ClusterSessionStore::end_all`] does, and returns their number.
    ///
    /// # Errors
    /// Returns a [`DataError`] if no store is exposed, or if some sessions may remain valid.
    pub async fn end_all_sessions(&self) -> Result<usize, DataError> {
        let mut total = EndedSessions::default();
        for store in self.session_stores()? {
            let outcome = store.end_all().await;
            total.add(outcome);
        }
        total.into_result()
    }

    /// Returns the exposed stores. Fails if there are none.
    fn session_stores(&self) -> Result<Vec<ClusterSessionStore>, DataError> {
        let stores: Vec<_> = lock(&self.session_stores).values().cloned().collect();
        if stores.is_empty() {
            let message =
                "the application exposes no session store on this node; see `ClusterData::expose_sessions`";
            return Err(DataError::NotExposed(message.to_owned()));
        }
        Ok(stores)
    }
}

/// Returns the values that an operator may mean by `text`: the JSON value if it is JSON, and the string itself.
fn interpretations(text: &str) -> Vec<Value> {
    let string = Value::from(text);
    let Ok(parsed) = serde_json::from_str::<Value>(text) else { return vec![string] };

    // The store itself matches the text of an integer with that integer.
    let is_plain_integer = parsed.as_u64().is_some_and(|number| number.to_string() == text);
    if is_plain_integer { vec![string] } else { vec![parsed, string] }
}

/// Adds up the outcomes of several calls that end sessions. An error is reported only at the end, because one
/// failure must not spare the remaining sessions.
#[derive(Default)]
struct EndedSessions {
    count: usize,
    first_error: Option<SessionError>,
}

impl EndedSessions {
    fn add(&mut self, outcome: Result<usize, SessionError>) {
        match outcome {
            Ok(count) => self.count += count,
            Err(error) if self.first_error.is_none() => self.first_error = Some(error),
            Err(_) => {}
        }
    }

    fn into_result(self) -> Result<usize, DataError> {
        match self.first_error {
            Some(error) => Err(error.into()),
            None => Ok(self.count),
        }
    }
}

/// Fails if `field` appears to be misspelt, because there are sessions but none of them has the field.
async fn check_field(stores: &[ClusterSessionStore], field: &str) -> Result<(), DataError> {
    let mut is_field_found = false;
    let mut other_fields = FieldNames::default();
    // `end_matching` only serves to visit the sessions. It ends none, because this predicate matches none.
    let mut visit = |state: &Map<String, Value>| {
        is_field_found = is_field_found || session_field(state, field).is_some();
        if !is_field_found {
            other_fields.add(state);
        }
        false
    };
    for store in stores {
        let search = store.end_matching(&mut visit).await;
        // An incomplete search proves nothing. Ending the sessions reports the error.
        if search.is_err() {
            return Ok(());
        }
    }

    // Without any session, nothing suggests a mistake.
    if is_field_found || other_fields.counts.is_empty() {
        return Ok(());
    }
    let known = other_fields.most_common();
    Err(DataError::Invalid(format!("no session has the field {} (fields: {known})", quoted(field))))
}

/// The names of the fields that sessions have.
#[derive(Default)]
struct FieldNames {
    /// The number of sessions that have each field, by the field's quoted name.
    counts: BTreeMap<String, usize>,
}

impl FieldNames {
    /// Counts the fields of one session.
    fn add(&mut self, state: &Map<String, Value>) {
        for name in state.keys() {
            let name = quoted(name);
            if self.counts.len() < MAX_COUNTED_FIELDS || self.counts.contains_key(&name) {
                *self.counts.entry(name).or_default() += 1;
            }
        }
    }

    /// Returns the most common names as a comma-separated list.
    fn most_common(&self) -> String {
        let mut names: Vec<_> = self.counts.keys().map(String::as_str).collect();
        names.sort_by_key(|name| Reverse(self.counts[*name]));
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
        assert_eq!(names.counts.len(), MAX_COUNTED_FIELDS);
    }
}
