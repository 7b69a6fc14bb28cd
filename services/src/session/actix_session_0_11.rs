//! Sessions for `actix-session` 0.11, which `actix-identity` 0.9 uses. Requires the feature `actix-session-0_11`.
//!
//! Wrap the application in this module's [`ClusterSessionMiddleware`]. The middleware for version 0.12 compiles too,
//! but does not see the sessions of version 0.11.
//!
//! `visit_deadline` of `actix-identity` stores the time of each request, which makes every page a write that waits for
//! all replicas. For an idle timeout, prefer a TTL with `TtlExtensionPolicy::OnEveryRequest`.
//!
//! Both versions store the same data, so sessions survive a deploy that changes the version.

use std::collections::HashMap;

use actix_session_0_11 as upstream;
use serde_json::{Value, json};

pub use self::adapter::ClusterSessionMiddleware;
use super::state::{RAW, State, raw_text};

#[path = "actix/adapter.rs"]
#[allow(clippy::duplicate_mod, reason = "the file is compiled for each version of actix-session")]
mod adapter;

/// Version 0.11 keeps each value as JSON text.
type SessionState = HashMap<String, String>;

fn into_state(state: SessionState) -> State {
    state.into_iter().map(|(field, text)| (field, into_value(text))).collect()
}

fn from_state(state: State) -> SessionState {
    state.into_iter().map(|(field, value)| (field, to_text(&value))).collect()
}

/// Parses a JSON text. If [`to_text`] could not restore it, the text is kept instead, as `{"$raw": "TEXT"}`.
fn into_value(text: String) -> Value {
    match serde_json::from_str(&text) {
        Ok(value) if raw_text(&value).is_none() && is_exact(&value, &text) => value,
        _ => json!({ RAW: text }),
    }
}

fn to_text(value: &Value) -> String {
    match raw_text(value) {
        Some(text) => text.to_owned(),
        None => value.to_string(),
    }
}

/// Returns whether parsing `text` as `value` has lost nothing.
fn is_exact(value: &Value, text: &str) -> bool {
    !may_be_rounded(value) || serde_json::to_string(value).is_ok_and(|printed| printed == text)
}

/// An integer beyond 64 bits is parsed as a float, which rounds it.
fn may_be_rounded(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(may_be_rounded),
        Value::Object(fields) => fields.values().any(may_be_rounded),
        value => value.is_f64() && value.as_f64().is_some_and(|float| float.abs() >= i64::MAX as f64),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_text_is_restored() {
        let large = u128::MAX.to_string();
        for text in [r#""ann""#, "7", "0.5", r#"{"a":[1,null]}"#, &large, "not JSON", "", r#"{"$raw":"x"}"#] {
            let state = SessionState::from([("field".to_owned(), text.to_owned())]);
            assert_eq!(from_state(into_state(state.clone())), state);
        }
    }

    #[test]
    fn usual_values_are_stored_as_json() {
        let state = SessionState::from([("user".to_owned(), r#""ann""#.to_owned())]);
        assert_eq!(into_state(state)["user"], "ann");
    }

    #[test]
    fn only_an_integer_beyond_64_bits_keeps_a_struct_as_text() {
        for (number, is_raw) in
            [("1.50", false), ("-9223372036854775808", false), ("-9223372036854775809", true)]
        {
            let state =
                SessionState::from([("user".to_owned(), format!(r#"{{"id":7,"balance":{number}}}"#))]);
            assert_eq!(raw_text(&into_state(state)["user"]).is_some(), is_raw, "{number}");
        }
    }
}
