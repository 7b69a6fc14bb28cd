//! Sessions for `actix-session` 0.11, which `actix-identity` 0.9 uses. Requires the feature `actix-session-0_11`.
//!
//! Wrap the application in this module's [`ClusterSessionMiddleware`]. The middleware for version 0.12 compiles too,
//! but does not see the sessions of version 0.11.
//!
//! Both versions store the same data, so sessions survive a deploy that changes the version.

use std::collections::HashMap;

use actix_session_0_11 as upstream;
use serde_json::{Value, json};

pub use self::adapter::ClusterSessionMiddleware;
use super::state::State;

#[path = "actix/adapter.rs"]
#[allow(clippy::duplicate_mod, reason = "the file is compiled for each version of actix-session")]
mod adapter;

/// Version 0.11 keeps each value as JSON text.
type SessionState = HashMap<String, String>;

/// The only key of an object that holds such a text unchanged, because a `Value` cannot represent the text.
const RAW: &str = "$raw";

fn into_state(state: SessionState) -> State {
    let parse = |text: String| match serde_json::from_str(&text) {
        Ok(value) if raw_text(&value).is_none() && is_exact(&value, &text) => value,
        _ => json!({ RAW: text }),
    };
    state.into_iter().map(|(field, text)| (field, parse(text))).collect()
}

fn from_state(state: State) -> SessionState {
    let print = |value: Value| raw_text(&value).map_or_else(|| value.to_string(), str::to_owned);
    state.into_iter().map(|(field, value)| (field, print(value))).collect()
}

fn raw_text(value: &Value) -> Option<&str> {
    value.as_object().filter(|object| object.len() == 1)?.get(RAW)?.as_str()
}

/// Returns whether parsing `text` has lost nothing. A 128-bit integer becomes a rounded float.
fn is_exact(value: &Value, text: &str) -> bool {
    fn has_float(value: &Value) -> bool {
        match value {
            Value::Array(items) => items.iter().any(has_float),
            Value::Object(fields) => fields.values().any(has_float),
            value => value.is_f64(),
        }
    }
    !has_float(value) || serde_json::to_string(value).is_ok_and(|printed| printed == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_text_is_restored_and_usual_values_are_stored_as_json() {
        let large = u128::MAX.to_string();
        for text in [r#""ann""#, "7", "0.5", r#"{"a":[1,null]}"#, &large, "not JSON", "", r#"{"$raw":"x"}"#] {
            let state = SessionState::from([("field".to_owned(), text.to_owned())]);
            assert_eq!(from_state(into_state(state.clone())), state);
        }
        let state = SessionState::from([("user".to_owned(), r#""ann""#.to_owned())]);
        assert_eq!(into_state(state)["user"], "ann");
    }
}
