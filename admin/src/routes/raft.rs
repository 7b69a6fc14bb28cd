//! The routes for Raft groups. The node queries the voters and does not need to be a voter itself.

use std::time::Duration;

use actix_memberlist_raft::{REGISTER, Voters};
use actix_web::http::StatusCode;
use actix_web::web::{Data, Json, Query};
use serde::Deserialize;
use serde_json::json;

use super::control::logged;
use super::{Answer, answer};
use crate::refused::Refused;
use crate::state::AdminState;

/// How long to wait for a Raft voter to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for changing the voters of a Raft group, including the transfer of the log to a new voter. It is
/// shorter than the CLI's request timeout of 60 seconds.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(50);

async fn find(admin: &AdminState, group: Option<&str>) -> Result<Voters, Refused> {
    let group = group.unwrap_or(REGISTER);
    let none = || Refused(StatusCode::NOT_FOUND, format!("no voter of group {group:?} responded"));
    Voters::find(&admin.node, group, STATUS_TIMEOUT).await.ok_or_else(none)
}

#[derive(Deserialize)]
pub(super) struct Which {
    group: Option<String>,
}

pub(super) async fn status(admin: Data<AdminState>, which: Query<Which>) -> Answer {
    let voters = find(&admin, which.group.as_deref()).await?;
    answer(&admin, json!(voters.status(STATUS_TIMEOUT).await))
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
            (format!("raft replace {old} {new}"), voters.replace(old, new, CHANGE_TIMEOUT).await)
        }
        (Some(old), None) => (format!("raft remove {old}"), voters.remove(old, CHANGE_TIMEOUT).await),
        (None, Some(new)) => (format!("raft add {new}"), voters.add(new, CHANGE_TIMEOUT).await),
        (None, None) => {
            return Err(Refused(StatusCode::BAD_REQUEST, "specify a voter to add or remove".to_owned()));
        }
    };
    logged(command, changed.map_err(Refused::conflict))?;
    answer(&admin, json!({ "removed": asked.remove, "added": asked.add }))
}
