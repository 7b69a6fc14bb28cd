//! The routes that manage encryption keys and the cluster label.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use actix_memberlist::{Key, KeyError, Keyring, Rollout};
use actix_web::http::StatusCode;
use actix_web::web::{Data, Json, Query};
use serde::Deserialize;
use serde_json::{Value, json};

use super::control::logged;
use super::{Answer, answer};
use crate::absent;
use crate::refused::Refused;
use crate::reports;
use crate::state::AdminState;

/// Default timeout for a cluster-wide change, in seconds.
const DEFAULT_ROLLOUT_SECS: u64 = 30;

const KEY_REVERTS: &str = "has no keyring file, so it would restart with the old key";
const LABEL_REVERTS: &str = "has no rejoin file, so it would restart with the old label";

impl From<KeyError> for Refused {
    fn from(error: KeyError) -> Self {
        Self::conflict(error)
    }
}

fn keyring(admin: &AdminState) -> Result<Keyring, Refused> {
    admin.node.keyring().ok_or_else(|| Refused::conflict("this node was started without a key"))
}

/// Lists the encryption keys in the cluster. For each key, the response contains:
///
/// - the number of nodes that have the key;
/// - the nodes that encrypt with the key;
/// - the nodes that lack the key.
pub(super) async fn list(admin: Data<AdminState>) -> Answer {
    keyring(&admin)?;
    let reports = reports::all(&admin).await;
    let silent: Vec<_> =
        reports.iter().filter(|(_, report)| report.is_err()).map(|(name, _)| name.clone()).collect();
    let known: BTreeMap<_, _> =
        reports.into_iter().filter_map(|(name, report)| Some((name, report.ok()?.keys))).collect();
    let ids: BTreeSet<_> = known.values().flatten().cloned().collect();
    let keys: Vec<_> = ids
        .into_iter()
        .map(|id| {
            let names = |wanted: &dyn Fn(&[String]) -> bool| -> Vec<_> {
                known.iter().filter(|(_, keys)| wanted(keys)).map(|(name, _)| name.clone()).collect()
            };
            let used = names(&|keys| keys.first() == Some(&id));
            let missing = names(&|keys| !keys.contains(&id));
            json!({ "id": id, "nodes": known.len() - missing.len(), "used_by": used, "missing_at": missing })
        })
        .collect();
    answer(&admin, json!({ "keys": keys, "nodes": known.len(), "unknown": silent }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NewKey {
    key: String,
}

/// Parses a key. The error never includes the input.
fn read(text: &str) -> Result<Key, Refused> {
    text.parse().map_err(|error: KeyError| Refused(StatusCode::BAD_REQUEST, error.to_string()))
}

pub(super) async fn install(admin: Data<AdminState>, asked: Json<NewKey>) -> Answer {
    let key = read(&asked.key).or_else(|refused| logged("keys install", Err(refused)))?;
    let id = key.id().to_string();
    let installed = keyring(&admin).and_then(|ring| Ok(ring.install(key)?));
    logged(format_args!("keys install {id}"), installed)?;
    answer(&admin, json!({ "installed": id }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KnownKey {
    id: String,
}

/// Looks up an encryption key in this node's keyring, and applies `change` to that key. `asked` holds either
/// the key's ID or the key itself. Returns the key's ID.
fn change(
    admin: &AdminState,
    command: &str,
    asked: &str,
    change: impl FnOnce(&Keyring, &Key) -> Result<(), KeyError>,
) -> Result<String, Refused> {
    // The request may contain the key itself instead of its ID. The key must not appear in errors or in the
    // log.
    let id = asked.parse::<Key>().map_or_else(|_| asked.trim().to_lowercase(), |key| key.id().to_string());
    let changed = keyring(admin).and_then(|ring| {
        let key = ring.list().into_iter().find(|key| key.id().to_string() == id);
        let unknown = || Refused(StatusCode::NOT_FOUND, format!("this node has no key {id:?}"));
        Ok(change(&ring, &key.ok_or_else(unknown)?)?)
    });
    logged(format_args!("keys {command} {id}"), changed)?;
    Ok(id)
}

pub(super) async fn use_key(admin: Data<AdminState>, asked: Json<KnownKey>) -> Answer {
    let id = change(&admin, "use", &asked.id, Keyring::use_key)?;
    answer(&admin, json!({ "in_use": id }))
}

pub(super) async fn remove(admin: Data<AdminState>, asked: Json<KnownKey>) -> Answer {
    let id = change(&admin, "remove", &asked.id, Keyring::remove)?;
    answer(&admin, json!({ "removed": id }))
}

/// Logs a cluster-wide change and its outcome.
fn log_rollout(command: &str, object: &Value) {
    let failed: Vec<_> =
        object["failed"].as_object().into_iter().flat_map(|nodes| nodes.keys().cloned()).collect();
    let (nodes, acknowledged, failed) = (&object["nodes"], &object["acknowledged"], failed.join(", "));
    let why =
        || Refused::conflict(format!("{acknowledged} of {nodes} nodes acknowledged; missing: {failed}"));
    let remark = if object["changed"] == false { " (nothing changed)" } else { "" };
    let _ =
        logged(format_args!("{command}{remark}"), if object["done"] == true { Ok(()) } else { Err(why()) });
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rotation {
    key: String,
    #[serde(default = "rollout")]
    within_seconds: u64,
}

fn rollout() -> u64 {
    DEFAULT_ROLLOUT_SECS
}

/// The query of a cluster-wide change. Older nodes ignore the query, but would reject an unknown field in the body.
#[derive(Deserialize)]
pub(super) struct RolloutOptions {
    #[serde(default)]
    force: bool,
}

/// Returns a failure response if a cluster-wide change would lock members out. The change must then not start.
///
/// That applies to an absent member that is expected back. Unless the change is forced, it also applies to a member
/// that `reverts` to its settings when it restarts.
async fn locked_out(
    admin: &AdminState,
    options: &RolloutOptions,
    reverts: impl Fn(&reports::Report) -> bool,
    why: &str,
) -> Option<Value> {
    let alive = admin.node.view().alive_count();
    let absent = absent::all(admin).await;
    if !absent.is_empty() {
        let nodes = alive + absent.len();
        return Some(
            json!({ "done": false, "step": null, "nodes": nodes, "acknowledged": 0, "failed": absent }),
        );
    }
    if options.force {
        return None;
    }

    // An application that passes the values in its code may save a change itself, so it gets only a warning.
    let mut reports = reports::all(admin).await;
    reports.retain(|_, report| {
        report.as_ref().is_ok_and(|report| !report.is_configured_in_code && reverts(report))
    });
    let failed: BTreeMap<_, _> = reports.keys().map(|name| (name, why)).collect();
    let refused = json!({
        "done": false, "step": null, "nodes": alive, "acknowledged": 0, "failed": failed, "needs_force": true,
    });
    (!failed.is_empty()).then_some(refused)
}

/// Rotates the key on all nodes in several steps. Repeating the request with the same key resumes an
/// interrupted rotation.
pub(super) async fn rotate(
    admin: Data<AdminState>,
    asked: Json<Rotation>,
    options: Query<RolloutOptions>,
) -> Answer {
    let given = read(&asked.key).and_then(|key| Ok((key, keyring(&admin)?)));
    let (key, ring) = given.or_else(|refused| logged("keys rotate", Err(refused)))?;
    let (id, within) = (key.id().to_string(), Duration::from_secs(asked.within_seconds));
    let reverts = |report: &reports::Report| !report.keeps_keys && report.keys != std::slice::from_ref(&id);

    let mut object = match locked_out(&admin, &options, reverts, KEY_REVERTS).await {
        Some(refused) => refused,
        None => {
            let is_current = ring.list() == std::slice::from_ref(&key)
                && all_report(&admin, |report| report.keys == std::slice::from_ref(&id)).await;
            rollout_json(ring.rotate_cluster(&admin.node, key, within).await, is_current)
        }
    };
    log_rollout(&format!("keys rotate {id}"), &object);
    add_unpersisted(&admin, &mut object, |report| report.keeps_keys).await;
    object["key"] = id.into();
    answer(&admin, object)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NewLabel {
    label: String,
    #[serde(default = "rollout")]
    within_seconds: u64,
}

/// Changes the label on all nodes in several steps, like a key rotation.
pub(super) async fn label(
    admin: Data<AdminState>,
    asked: Json<NewLabel>,
    options: Query<RolloutOptions>,
) -> Answer {
    if admin.node.keyring().is_none() {
        let why = "a cluster-wide label change requires encryption; change the label in the settings of \
                each node instead";
        return logged(format_args!("label {}", asked.label), Err(Refused::conflict(why)));
    }
    let within = Duration::from_secs(asked.within_seconds);
    let reverts = |report: &reports::Report| !report.keeps_label && report.label != asked.label;

    let mut object = match locked_out(&admin, &options, reverts, LABEL_REVERTS).await {
        Some(refused) => refused,
        None => {
            let (own, accepted) = admin.node.labels();
            let is_current = own == asked.label
                && accepted.is_empty()
                && all_report(&admin, |report| report.label == asked.label).await;
            rollout_json(admin.node.relabel_cluster(&asked.label, within).await, is_current)
        }
    };
    log_rollout(&format!("label {}", asked.label), &object);
    add_unpersisted(&admin, &mut object, |report| report.keeps_label).await;
    object["label"] = asked.label.as_str().into();
    answer(&admin, object)
}

/// Adds a list of nodes to the response after a successful key or label change. The listed nodes do not
/// persist the change, so they will lose it when they restart.
async fn add_unpersisted(admin: &AdminState, object: &mut Value, keeps: impl Fn(&reports::Report) -> bool) {
    if object["done"] == true {
        let reports = reports::all(admin).await;
        let forgetful =
            reports.iter().filter(|(_, report)| report.as_ref().is_ok_and(|report| !keeps(report)));
        object["forgotten_at"] = forgetful.map(|(name, _)| name.as_str()).collect();
    }
}

/// Returns whether `condition` holds for every report that the members send.
async fn all_report(admin: &AdminState, condition: impl Fn(&reports::Report) -> bool) -> bool {
    reports::all(admin).await.values().flatten().all(condition)
}

/// Describes a rollout. `was_current` is true if the cluster already had the key or label. The rollout runs
/// even then, because a member that sends no report may be a step behind.
fn rollout_json(result: Result<Rollout, Rollout>, was_current: bool) -> Value {
    let is_done = result.is_ok();
    let (Ok(rollout) | Err(rollout)) = result;
    let failed: BTreeMap<_, _> = rollout.failed.iter().map(|(id, why)| (id.name().to_owned(), why)).collect();
    // If only peers know of a dead member, the response is the same as that of `locked_out`.
    let step = Some(rollout.step).filter(|step| *step != "nothing" || rollout.members == 1);
    json!({
        "done": is_done, "step": step, "nodes": rollout.members, "acknowledged": rollout.acknowledged,
        "failed": failed, "changed": is_done.then_some(!was_current),
    })
}
