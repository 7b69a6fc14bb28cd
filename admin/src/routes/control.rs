//! The routes that change the node's membership and tags, and the logging of all operator commands.
//!
//! A drain takes the node out of service. It is announced to peers as a tag, so the routes for drains and tags
//! affect each other.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;

use actix_memberlist::discover::JoinState;
use actix_memberlist::internal::{DRAIN_TAG, change_tags, save_drain};
use actix_web::http::StatusCode;
use actix_web::web::{Data, Json, block};
use serde::Deserialize;
use serde_json::json;

use super::{RouteResult, respond};
use crate::absent;
use crate::refused::Refused;
use crate::state::AdminState;

/// Maximum length of a logged command, in characters.
const MAX_LOGGED_LEN: usize = 300;

/// Logs an operator's command on one line, including the reason if it failed. Returns `outcome` unchanged.
pub(super) fn log_command<T>(command: impl Display, outcome: Result<T, Refused>) -> Result<T, Refused> {
    let command = single_line(&command.to_string());
    match &outcome {
        Ok(_) => tracing::info!("operator command: {command}"),
        // This is not a warning, because `doctor` reports warnings as problems. If the command failed halfway,
        // `doctor` finds that state itself.
        Err(refused) => {
            tracing::info!("operator command: {command}; failed: {}", single_line(&refused.message));
        }
    }
    outcome
}

/// Shortens a text to [`MAX_LOGGED_LEN`], and replaces its control characters with spaces.
fn single_line(text: &str) -> String {
    let characters = text.chars().take(MAX_LOGGED_LEN);
    characters.map(|character| if character.is_control() { ' ' } else { character }).collect()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Seeds {
    seeds: Vec<String>,
}

/// Joins the cluster through the given seeds.
pub(super) async fn join(admin: Data<AdminState>, request: Json<Seeds>) -> RouteResult {
    let Seeds { seeds } = request.into_inner();
    let command = format!("join {}", seeds.join(" "));
    let seeds: Vec<_> = seeds.iter().map(String::as_str).collect();
    let outcome = admin.node.join(&seeds).await.map_err(Refused::conflict);
    let report = log_command(command, outcome)?;

    let reached: Vec<_> = report.reached.iter().map(|id| id.name()).collect();
    let failed: BTreeMap<_, _> =
        report.failed.iter().map(|(seed, error)| (seed.clone(), error.to_string())).collect();
    respond(&admin, json!({ "reached": reached, "failed": failed }))
}

/// Lets the node become ready without its seeds.
pub(super) async fn bootstrap(admin: Data<AdminState>) -> RouteResult {
    admin.node.bootstrap();

    let state = admin.node.join_state();
    // While the node is joining, the bootstrap takes effect when the first attempt to reach the seeds has ended.
    let outcome = if state.is_ready() || state == JoinState::Joining {
        Ok(())
    } else {
        Err(Refused::conflict(format!("a bootstrap cannot help, because the node's state is: {state}")))
    };
    log_command("bootstrap", outcome)?;

    let view = admin.node.view();
    respond(&admin, json!({ "members": view.alive_count(), "joined": state.is_ready() }))
}

/// A request that names a member.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Named {
    name: String,
}

/// Declares that a member will not return.
pub(super) async fn force_leave(admin: Data<AdminState>, request: Json<Named>) -> RouteResult {
    let outcome = absent::force_leave(&admin, &request.name).await.map_err(Refused::from);
    log_command(format_args!("force-leave {}", request.name), outcome)?;
    respond(&admin, json!({ "left": request.name }))
}

/// The request to begin or end a drain.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Drained {
    /// `true` begins the drain, and `false` ends it.
    on: bool,
}

/// Begins or ends the node's drain.
pub(super) async fn drain(admin: Data<AdminState>, request: Json<Drained>) -> RouteResult {
    let is_drained = request.on;
    let outcome = set_drain_and_save(&admin, is_drained).await;

    let command = if is_drained { "drain" } else { "drain --off" };
    let is_saved = log_command(command, outcome)?;
    respond(&admin, json!({ "drained": is_drained, "tags": local_tags(&admin), "saved": is_saved }))
}

/// Begins or ends the drain, and then saves it next to the rejoin file and with the application's tags. Returns `false`
/// if the node has neither of these.
async fn set_drain_and_save(admin: &AdminState, is_drained: bool) -> Result<bool, Refused> {
    let other_tag_changes = Vec::new();
    change_tags(&admin.node, other_tag_changes, Some(is_drained)).await?;

    // Both are attempted, even if the first fails.
    let rejoin_file_outcome = save_drain(&admin.node).await;
    let tags_outcome = save_tags(admin).await;

    let effect = if is_drained { "the node is drained" } else { "the node is no longer drained" };
    let is_saved_with_tags = tags_outcome.map_err(|error| not_saved(effect, &error))?;
    let is_saved_in_rejoin_file = rejoin_file_outcome.map_err(|error| not_saved(effect, &error))?;
    Ok(is_saved_in_rejoin_file || is_saved_with_tags)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TagChanges {
    #[serde(default)]
    set: BTreeMap<String, String>,
    #[serde(default)]
    delete: Vec<String>,
}

impl TagChanges {
    /// Returns the changes as CLI commands, for the log.
    fn to_command(&self) -> String {
        let pairs: Vec<_> = self.set.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let set_arguments = pairs.join(" ");
        let delete_arguments = self.delete.join(" ");

        let mut commands = Vec::new();
        if !set_arguments.is_empty() {
            commands.push(format!("tags set {set_arguments}"));
        }
        if !delete_arguments.is_empty() {
            commands.push(format!("tags delete {delete_arguments}"));
        }
        commands.join(", ")
    }

    /// Returns whether the node is drained after the changes, or `None` if they do not name the tag of a drain.
    fn drain(&self) -> Option<bool> {
        if self.set.contains_key(DRAIN_TAG) {
            Some(true)
        } else if self.delete.iter().any(|name| name == DRAIN_TAG) {
            Some(false)
        } else {
            None
        }
    }

    /// Returns the new value of each changed tag. `None` deletes the tag.
    fn into_new_values(self) -> Vec<(String, Option<String>)> {
        let deletions = self.delete.into_iter().map(|name| (name, None));
        let assignments = self.set.into_iter().map(|(name, value)| (name, Some(value)));
        deletions.chain(assignments).collect()
    }
}

/// Sets and deletes tags, leaving other tags unchanged.
pub(super) async fn tags(admin: Data<AdminState>, request: Json<TagChanges>) -> RouteResult {
    let changes = request.into_inner();
    let command = changes.to_command();
    let outcome = change_tags_and_save(&admin, changes).await;

    let is_saved = log_command(command, outcome)?;
    respond(&admin, json!({ "tags": local_tags(&admin), "saved": is_saved }))
}

/// Changes the node's tags, and then saves them. Returns `false` if the application does not save tags.
///
/// A command that names the tag of a drain also acts like `drain` or `drain --off`.
async fn change_tags_and_save(admin: &AdminState, changes: TagChanges) -> Result<bool, Refused> {
    let current_tags = local_tags(admin);
    if let Some(name) = changes.delete.iter().find(|name| !current_tags.contains_key(*name)) {
        return Err(Refused::not_found(format!("this node has no tag {name:?}")));
    }

    let drain = changes.drain();
    change_tags(&admin.node, changes.into_new_values(), drain).await?;

    // Only the drain is saved next to the rejoin file. The tags are saved even if that fails.
    let rejoin_file_outcome = if drain.is_some() { save_drain(&admin.node).await } else { Ok(false) };
    let tags_outcome = save_tags(admin).await;

    let effect = "the tags are changed";
    rejoin_file_outcome.map_err(|error| not_saved(effect, &error))?;
    tags_outcome.map_err(|error| not_saved(effect, &error))
}

fn local_tags(admin: &AdminState) -> BTreeMap<String, String> {
    let view = admin.node.view();
    view.local().tags().iter().map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Calls the application's function that saves the tags. Returns `false` if there is no such function.
async fn save_tags(admin: &AdminState) -> io::Result<bool> {
    let Some(save) = admin.save_tags.get().cloned() else { return Ok(false) };
    let node = admin.node.clone();
    let outcome = block(move || save(&node)).await.map_err(io::Error::other)?;
    outcome.map(|()| true)
}

/// Returns the error for a change that cannot be saved. The change is not undone, because a full disk is a good
/// reason to drain a node. `effect` describes the change.
fn not_saved(effect: &str, error: &io::Error) -> Refused {
    let message = format!(
        "{effect}, but a restart would revert the change, because it cannot be saved: {error}. Fix the \
            cause, for example by freeing disk space, and repeat the command"
    );
    Refused::new(StatusCode::INSUFFICIENT_STORAGE, message)
}
