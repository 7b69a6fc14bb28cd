//! Handles environment variables that are empty, unknown, or copied with stray characters.

use std::env::{var, var_os, vars_os};
use std::ffi::OsStr;

use actix_memberlist::internal::{AGENT_VARIABLES, is_unknown_variable, stray_character};
use clap::Arg;

/// An empty label is valid, and an empty key must not turn encryption off.
const MEANINGFUL_IF_EMPTY: [&str; 3] = ["MEMBERLIST_LABEL", "MEMBERLIST_KEY", "MEMBERLIST_KEY_FILE"];

/// The variables whose values are used literally, and may name something that does not exist yet.
const LITERAL: [&str; 5] = [
    "MEMBERLIST_NAME",
    "MEMBERLIST_LABEL",
    "MEMBERLIST_KEYRING_FILE",
    "MEMBERLIST_REJOIN_FILE",
    "MEMBERLIST_SOCKET",
];

/// Returns whether a variable is set but empty, and should be ignored. Compose and Helm pass a variable without a
/// value as an empty string.
pub(crate) fn counts_as_unset(variable: &OsStr) -> bool {
    let is_empty = var_os(variable).is_some_and(|value| value.is_empty());
    let is_meaningful_if_empty = MEANINGFUL_IF_EMPTY.iter().any(|name| *name == variable);
    is_empty && !is_meaningful_if_empty
}

/// Detaches an option from its variable if the variable counts as unset.
pub(crate) fn ignore_if_empty(option: Arg) -> Arg {
    if option.get_env().is_some_and(counts_as_unset) { option.env(None) } else { option }
}

/// Logs the likely mistakes. They are not errors, because the agent can run with them.
pub(crate) fn warn_about_mistakes() {
    for (name, value) in vars_os() {
        let variable = &*name.to_string_lossy();
        if is_unknown_variable(variable, &value) && !AGENT_VARIABLES.contains(&variable) {
            tracing::warn!(
                variable,
                "unknown environment variable is ignored; see `memberlist agent --help`"
            );
        }
    }

    for variable in LITERAL {
        let Ok(value) = var(variable) else { continue };
        if let Some(character) = stray_character(&value) {
            tracing::warn!(variable, ?character, "the value has a quote or whitespace at one end; remove it");
        }
    }
}
