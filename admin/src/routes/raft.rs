//! The routes of Raft groups. The node asks their voters, and need not be one.

use std::time::Duration;

use actix_memberlist_raft::{REGISTER, Voters};
use actix_web::http::StatusCode;
use actix_web::web::{Data, Json, Query};
use serde::Deserialize;
use serde_json::json;

use super::steering::logged;
use super::{Answer, answer};
use crate::refused::Refused;
use crate::state::AdminState;

/// The time limit for a voter's state.
const STATUS: Duration = Duration::from_secs(2);

/// The time limit for a change, in which the new voter has to get the log. The command waits a minute.
const CHANGE: Duration = Duration::from_secs(50);

async fn find(admin: &AdminState, group: Option<&str>) -> Result<Voters, Refused> {
    let group = group.unwrap_or(REGISTER);
    let none =
        || Refused(StatusCode::NOT_FOUND, format!("no member answers as a voter of the group {group:?}"));
    Voters::find(&admin.node, group, STATUS).await.ok_or_else(none)
}

#[derive(Deserialize)]
pub(super) struct Which {
    group: Option<String>,
}

pub(super) async fn status(admin: Data<AdminState>, which: Query<Which>) -> Answer {
    let voters = find(&admin, which.group.as_deref()).await?;
    answer(&admin, json!(voters.status(STATUS).await))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Change {
    group: Option<String>,
    remove: Option<String>,
    add: Option<String>,
}

pub(super) async fn change(admin: Data<AdminState>, asked: Json<Change>) -> Answer {
    let voters = find(&admin, asked.group.as_deref()).await?;
    let (command, changed) = match (&asked.remove, &asked.add) {
        (Some(old), Some(new)) => {
            (format!("raft replace {old} {new}"), voters.replace(old, new, CHANGE).await)
        }
        (Some(old), None) => (format!("raft remove {old}"), voters.remove(old, CHANGE).await),
        (None, Some(new)) => (format!("raft add {new}"), voters.add(new, CHANGE).await),
        (None, None) => {
            return Err(Refused(StatusCode::BAD_REQUEST, "name a voter to add or remove".to_owned()));
        }
    };
    logged(command, changed.map_err(Refused::conflict))?;
    answer(&admin, json!({ "removed": asked.remove, "added": asked.add }))
}
