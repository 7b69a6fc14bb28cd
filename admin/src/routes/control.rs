//! The routes that change the node's membership and tags.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;

use actix_memberlist::JoinState;
use actix_memberlist::internal::{DRAIN_TAG, change_tags, save_drain};
use actix_web::http::StatusCode;
use actix_web::web::{Data, Json, block};
use serde::Deserialize;
use serde_json::json;

use super::{Answer, answer};
use crate::absent;
use crate::refused::Refused;
use crate::state::AdminState;

/// Maximum length of a logged command, in characters.
const MAX_LOGGED_LEN: usize = 300;

/// Logs an operator's command on one line, including the reason if it failed.
pub(super) fn logged<T>(command: impl Display, outcome: Result<T, Refused>) -> Result<T, Refused> {
    let line = |text: &str| {
        text.chars().take(MAX_LOGGED_LEN).map(|c| if c.is_control() { ' ' } else { c }).collect::<String>()
    };
    let command = line(&command.to_string());
    match &outcome {
        Ok(_) => tracing::info!("operator command: {command}"),
        // A warning would become a finding. If the command failed halfway, `doctor` finds that state itself.
        Err(Refused(_, why)) => tracing::info!("operator command: {command}; failed: {}", line(why)),
    }
    outcome
}

/// Formats tags as `name=value` pairs.
fn format_tags(tags: &BTreeMap<String, String>) -> String {
    tags.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Seeds {
    seeds: Vec<String>,
}

pub(super) async fn join(admin: Data<AdminState>, asked: Json<Seeds>) -> Answer {
    let command = format!("join {}", asked.seeds.join(" "));
    let joined = admin.node.join_seeds(asked.into_inner().seeds).await.map_err(Refused::conflict);
    let joined = logged(command, joined)?;
    let reached: Vec<_> = joined.reached.iter().map(|id| id.name()).collect();
    let failed: BTreeMap<_, _> =
        joined.failed.iter().map(|(seed, error)| (seed.clone(), error.to_string())).collect();
    answer(&admin, json!({ "reached": reached, "failed": failed }))
}

/// Lets the node become ready without its seeds.
pub(super) async fn bootstrap(admin: Data<AdminState>) -> Answer {
    admin.node.bootstrap();
    let outcome = match admin.node.join_state() {
        // The bootstrap takes effect when the first attempt to reach the seeds has ended.
        state if state.is_ready() || state == JoinState::Joining => Ok(state),
        state => {
            Err(Refused::conflict(format!("a bootstrap cannot help, because the node's state is: {state}")))
        }
    };
    let (state, view) = (logged("bootstrap", outcome)?, admin.node.view());
    answer(&admin, json!({ "members": view.alive_count(), "joined": state.is_ready() }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Named {
    name: String,
}

pub(super) async fn force_leave(admin: Data<AdminState>, asked: Json<Named>) -> Answer {
    let left = absent::force_leave(&admin, &asked.name).await.map_err(Refused::from);
    logged(format_args!("force-leave {}", asked.name), left)?;
    answer(&admin, json!({ "left": asked.name }))
}

fn own_tags(admin: &AdminState) -> BTreeMap<String, String> {
    admin.node.view().local().tags().iter().map(|(name, value)| (name.clone(), value.clone())).collect()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Drained {
    on: bool,
}

/// Begins or ends the node's drain.
pub(super) async fn drain(admin: Data<AdminState>, asked: Json<Drained>) -> Answer {
    let (command, effect) = match asked.on {
        true => ("drain", "the node is drained"),
        false => ("drain --off", "the node is no longer drained"),
    };
    let change = async {
        change_tags(&admin.node, Vec::new(), Some(asked.on)).await?;
        let in_file = save_drain(&admin.node).await;
        let with_tags = save_tags(&admin).await.map_err(unsaved(effect))?;
        Ok(in_file.map_err(unsaved(effect))? || with_tags)
    };

    let saved = logged(command, change.await)?;
    answer(&admin, json!({ "drained": asked.on, "tags": own_tags(&admin), "saved": saved }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TagChanges {
    #[serde(default)]
    set: BTreeMap<String, String>,
    #[serde(default)]
    delete: Vec<String>,
}

/// Sets and deletes tags, leaving other tags unchanged.
pub(super) async fn tags(admin: Data<AdminState>, asked: Json<TagChanges>) -> Answer {
    let TagChanges { set, delete } = asked.into_inner();
    let commands = [("tags set ", format_tags(&set)), ("tags delete ", delete.join(" "))];
    let commands = commands.iter().filter(|(_, tags)| !tags.is_empty());
    let command = commands.map(|(what, tags)| format!("{what}{tags}")).collect::<Vec<_>>().join(", ");
    let tags = own_tags(&admin);
    if let Some(name) = delete.iter().find(|name| !tags.contains_key(*name)) {
        return logged(
            command,
            Err(Refused(StatusCode::NOT_FOUND, format!("this node has no tag {name:?}"))),
        );
    }

    let names_drain = set.keys().chain(&delete).any(|name| name == DRAIN_TAG);
    let drain = names_drain.then(|| set.contains_key(DRAIN_TAG));
    let deleted = delete.into_iter().map(|name| (name, None));
    let changes = deleted.chain(set.into_iter().map(|(name, value)| (name, Some(value))));

    let saved = logged(command, change_and_save(&admin, changes.collect(), drain).await)?;
    answer(&admin, json!({ "tags": own_tags(&admin), "saved": saved }))
}

/// Changes the node's tags, and then saves them. Returns `false` if the application does not save tags.
///
/// A command that names the tag of a drain also acts like `drain` or `drain --off`.
async fn change_and_save(
    admin: &AdminState,
    changes: Vec<(String, Option<String>)>,
    drain: Option<bool>,
) -> Result<bool, Refused> {
    change_tags(&admin.node, changes, drain).await?;
    let in_file = if drain.is_some() { save_drain(&admin.node).await } else { Ok(false) };
    in_file.and(save_tags(admin).await).map_err(unsaved("the tags are changed"))
}

async fn save_tags(admin: &AdminState) -> io::Result<bool> {
    let Some(save) = admin.save_tags.get().cloned() else { return Ok(false) };
    let node = admin.node.clone();
    block(move || save(&node)).await.map_err(io::Error::other)??;
    Ok(true)
}

/// Describes a change that cannot be saved. Its `effect` stays, because a full disk is a good reason to drain a node.
fn unsaved(effect: &str) -> impl FnOnce(io::Error) -> Refused {
    move |error| {
        let why = format!(
            "{effect}, but a restart would revert the change, because it cannot be saved: {error}. Fix the \
                cause, for example by freeing disk space, and repeat the command"
        );
        Refused(StatusCode::INSUFFICIENT_STORAGE, why)
    }
}
