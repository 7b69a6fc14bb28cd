//! The routes for Raft groups. The node queries the voters and does not need to be a voter itself.

use std::time::Duration;

use actix_memberlist_raft::{REGISTER, Voters};
use actix_web::web::{Data, Json, Query};
use serde::Deserialize;
use serde_json::json;

use super::control::log_command;
use super::{RouteResult, respond};
use crate::refused::Refused;
use crate::state::AdminState;

/// How long to wait for a Raft voter to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for changing the voters of a Raft group, including the transfer of the log to a new voter. It is
/// shorter than the CLI's request timeout of 60 seconds.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(50);

/// Finds the voters of a group. The default is the group of the lease store, which is named [`REGISTER`].
async fn find_voters(admin: &AdminState, group: Option<&str>) -> Result<Voters, Refused> {
    let group = group.unwrap_or(REGISTER);
    let voters = Voters::find(&admin.node, group, STATUS_TIMEOUT).await;
    voters.ok_or_else(|| Refused::not_found(format!("no voter of group {group:?} responded")))
}

/// The query that selects a group.
#[derive(Deserialize)]
pub(super) struct GroupQuery {
    group: Option<String>,
}

/// Returns the status of a group's voters.
pub(super) async fn status(admin: Data<AdminState>, query: Query<GroupQuery>) -> RouteResult {
    let voters = find_voters(&admin, query.group.as_deref()).await?;
    let status = voters.status(STATUS_TIMEOUT).await;
    respond(&admin, json!(status))
}

/// The request to change the voters of a group.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Change {
    group: Option<String>,
    remove: Option<String>,
    add: Option<String>,
}

/// Adds, removes or replaces a voter.
pub(super) async fn change(admin: Data<AdminState>, request: Json<Change>) -> RouteResult {
    let voters = find_voters(&admin, request.group.as_deref()).await?;

    match (&request.remove, &request.add) {
        (Some(old), Some(new)) => {
            let outcome = voters.replace(old, new, CHANGE_TIMEOUT).await.map_err(Refused::conflict);
            log_command(format_args!("raft replace {old} {new}"), outcome)?;
        }
        (Some(old), None) => {
            let outcome = voters.remove(old, CHANGE_TIMEOUT).await.map_err(Refused::conflict);
            log_command(format_args!("raft remove {old}"), outcome)?;
        }
        (None, Some(new)) => {
            let outcome = voters.add(new, CHANGE_TIMEOUT).await.map_err(Refused::conflict);
            log_command(format_args!("raft add {new}"), outcome)?;
        }
        (None, None) => return Err(Refused::bad_request("specify a voter to add or remove")),
    }
    respond(&admin, json!({ "removed": request.remove, "added": request.add }))
}
