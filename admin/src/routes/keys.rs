//! The routes that manage encryption keys and the cluster label.
//!
//! [`install`], [`use_key`] and [`remove`] change only this node's keyring. [`rotate`] and [`label`] start a rollout,
//! which changes all nodes in several steps. The response to a rollout is a JSON object with these fields:
//!
//! - `done`: whether all nodes have completed all steps;
//! - `step`: the last step that was attempted, or `null` if members prevented the start;
//! - `nodes` and `acknowledged`: how many nodes must apply that step, and how many did;
//! - `failed`: the reason for each node that failed or prevented the start;
//! - `changed`: after a success, whether the key or label was new;
//! - `forgotten_at`: after a success, the nodes that do not persist the change;
//! - `needs_force`: present if the option `force` would have let the rollout start.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use actix_memberlist::cluster_keys::Rollout;
use actix_memberlist::{Key, KeyError, Keyring};
use actix_web::web::{Data, Json, Query};
use serde::Deserialize;
use serde_json::{Value, json};

use super::control::log_command;
use super::{RouteResult, respond};
use crate::absent;
use crate::refused::Refused;
use crate::reports::{self, Report};
use crate::state::AdminState;

/// Default timeout for a cluster-wide change, in seconds.
const DEFAULT_ROLLOUT_SECS: u64 = 30;

/// The value of [`Rollout::step`] for a rollout that could not start.
const NOT_STARTED: &str = "nothing";

// The reasons why a member would revert a rollout.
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
pub(super) async fn list(admin: Data<AdminState>) -> RouteResult {
    // A node without a keyring refuses the request.
    keyring(&admin)?;

    let mut key_ids_by_node = BTreeMap::new();
    let mut nodes_without_report = Vec::new();
    for (name, report) in reports::all(&admin).await {
        if let Ok(report) = report {
            key_ids_by_node.insert(name, report.keys);
        } else {
            nodes_without_report.push(name);
        }
    }

    let all_ids: BTreeSet<_> = key_ids_by_node.values().flatten().collect();
    let keys: Vec<_> = all_ids.into_iter().map(|id| key_json(id, &key_ids_by_node)).collect();
    respond(&admin, json!({ "keys": keys, "nodes": key_ids_by_node.len(), "unknown": nodes_without_report }))
}

/// Describes which nodes have a key. Each node encrypts with the first of its keys.
fn key_json(id: &String, key_ids_by_node: &BTreeMap<String, Vec<String>>) -> Value {
    let mut used_by = Vec::new();
    let mut missing_at = Vec::new();
    for (name, key_ids) in key_ids_by_node {
        if key_ids.first() == Some(id) {
            used_by.push(name);
        } else if !key_ids.contains(id) {
            missing_at.push(name);
        }
    }

    let nodes_with_key = key_ids_by_node.len() - missing_at.len();
    json!({ "id": id, "nodes": nodes_with_key, "used_by": used_by, "missing_at": missing_at })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NewKey {
    key: String,
}

/// Parses a key. The error never includes the input.
fn parse_key(text: &str) -> Result<Key, Refused> {
    text.parse::<Key>().map_err(Refused::bad_request)
}

/// Adds a key to this node's keyring.
pub(super) async fn install(admin: Data<AdminState>, request: Json<NewKey>) -> RouteResult {
    let key = match parse_key(&request.key) {
        Ok(key) => key,
        Err(refused) => return log_command("keys install", Err(refused)),
    };
    let id = key.id().to_string();

    let outcome = keyring(&admin).and_then(|keyring| keyring.install(key).map_err(Refused::from));
    log_command(format_args!("keys install {id}"), outcome)?;
    respond(&admin, json!({ "installed": id }))
}

const KEY_ID_DIGITS: usize = 8;

/// A request that names a key in this node's keyring.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KnownKey {
    /// The key's ID, or the key itself.
    id: String,
}

impl KnownKey {
    /// Returns the key's ID. Unlike the key itself, the ID may appear in errors and in the log.
    fn key_id(&self) -> Result<String, Refused> {
        if let Ok(key) = self.id.parse::<Key>() {
            return Ok(key.id().to_string());
        }

        // A longer text may be a mistyped key, which is almost as secret as the key.
        let id = self.id.trim();
        if id.len() > KEY_ID_DIGITS {
            return Err(Refused::not_found(format!(
                "this node has no such key: expected a valid key, or the {KEY_ID_DIGITS} digits of a key's ID"
            )));
        }
        Ok(id.to_lowercase())
    }
}

/// Makes this node encrypt with an installed key.
pub(super) async fn use_key(admin: Data<AdminState>, request: Json<KnownKey>) -> RouteResult {
    let id = request.key_id()?;
    let outcome = apply_to_key(&admin, &id, Keyring::use_key);
    log_command(format_args!("keys use {id}"), outcome)?;
    respond(&admin, json!({ "in_use": id }))
}

/// Removes a key from this node's keyring.
pub(super) async fn remove(admin: Data<AdminState>, request: Json<KnownKey>) -> RouteResult {
    let id = request.key_id()?;
    let outcome = apply_to_key(&admin, &id, Keyring::remove);
    log_command(format_args!("keys remove {id}"), outcome)?;
    respond(&admin, json!({ "removed": id }))
}

/// Looks up a key in this node's keyring, and applies `operation` to that key.
fn apply_to_key(
    admin: &AdminState,
    id: &str,
    operation: impl FnOnce(&Keyring, &Key) -> Result<(), KeyError>,
) -> Result<(), Refused> {
    let keyring = keyring(admin)?;
    let Some(key) = keyring.list().into_iter().find(|key| key.id().to_string() == id) else {
        return Err(Refused::not_found(format!("this node has no key {id:?}")));
    };
    operation(&keyring, &key).map_err(Refused::from)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rotation {
    key: String,
    /// The timeout of the rollout.
    #[serde(default = "default_rollout_secs")]
    within_seconds: u64,
}

fn default_rollout_secs() -> u64 {
    DEFAULT_ROLLOUT_SECS
}

/// The query of a rollout.
#[derive(Deserialize)]
pub(super) struct RolloutOptions {
    /// Whether to start even if a member would revert the change when it restarts.
    #[serde(default)]
    force: bool,
}

/// Rotates the key on all nodes in several steps. Repeating the request with the same key resumes an
/// interrupted rotation.
pub(super) async fn rotate(
    admin: Data<AdminState>,
    request: Json<Rotation>,
    options: Query<RolloutOptions>,
) -> RouteResult {
    let key = match parse_key(&request.key) {
        Ok(key) => key,
        Err(refused) => return log_command("keys rotate", Err(refused)),
    };
    let keyring = match keyring(&admin) {
        Ok(keyring) => keyring,
        Err(refused) => return log_command("keys rotate", Err(refused)),
    };
    let id = key.id().to_string();

    let has_only_new_key = |report: &Report| report.keys == [id.as_str()];
    let would_revert = |report: &Report| !report.keeps_keys && !has_only_new_key(report);
    let summary = match check_lockout(&admin, &options, would_revert, KEY_REVERTS).await {
        Ok(()) => {
            let is_current_locally = keyring.list() == std::slice::from_ref(&key);
            let was_current = is_current_locally && all_reports_match(&admin, has_only_new_key).await;
            let timeout = Duration::from_secs(request.within_seconds);
            let result = keyring.rotate_cluster(&admin.node, key, timeout).await;
            Summary::of_rollout(result, was_current)
        }
        Err(refusal) => refusal,
    };

    summary.log(&format!("keys rotate {id}"));
    let mut response = summary.to_response(&admin, |report| report.keeps_keys).await;
    response["key"] = id.into();
    respond(&admin, response)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NewLabel {
    label: String,
    /// The timeout of the rollout.
    #[serde(default = "default_rollout_secs")]
    within_seconds: u64,
}

/// Changes the label on all nodes in several steps, like a key rotation.
pub(super) async fn label(
    admin: Data<AdminState>,
    request: Json<NewLabel>,
    options: Query<RolloutOptions>,
) -> RouteResult {
    let new_label = request.label.as_str();
    let command = format!("label {new_label}");
    if admin.node.keyring().is_none() {
        let message = "a cluster-wide label change requires encryption; change the label in the settings of \
                each node instead";
        return log_command(command, Err(Refused::conflict(message)));
    }

    let has_new_label = |report: &Report| report.label == new_label;
    let would_revert = |report: &Report| !report.keeps_label && !has_new_label(report);
    let summary = match check_lockout(&admin, &options, would_revert, LABEL_REVERTS).await {
        Ok(()) => {
            let (local_label, accepted_labels) = admin.node.labels();
            let is_current_locally = local_label == new_label && accepted_labels.is_empty();
            let was_current = is_current_locally && all_reports_match(&admin, has_new_label).await;
            let timeout = Duration::from_secs(request.within_seconds);
            let result = admin.node.relabel_cluster(new_label, timeout).await;
            Summary::of_rollout(result, was_current)
        }
        Err(refusal) => refusal,
    };

    summary.log(&command);
    let mut response = summary.to_response(&admin, |report| report.keeps_label).await;
    response["label"] = new_label.into();
    respond(&admin, response)
}

/// Fails if a rollout would lock members out, and so must not start.
///
/// That applies to an absent member that is expected back. Unless the rollout is forced, it also applies to a member
/// that `would_revert` to its old settings when it restarts. The response gives `revert_reason` for such a member.
async fn check_lockout(
    admin: &AdminState,
    options: &RolloutOptions,
    would_revert: impl Fn(&Report) -> bool,
    revert_reason: &str,
) -> Result<(), Summary> {
    let alive_count = admin.node.view().alive_count();
    let absent = absent::all(admin).await;
    if !absent.is_empty() {
        return Err(Summary::not_started(Outcome::MembersAbsent, alive_count + absent.len(), absent));
    }
    if options.force {
        return Ok(());
    }

    // An application that sets the key and the label in its code may save the change itself, so it does not prevent
    // the rollout. The response still lists it under `forgotten_at`.
    let reverting = nodes_where(admin, |report| !report.is_configured_in_code && would_revert(report)).await;
    if reverting.is_empty() {
        return Ok(());
    }
    let reasons = reverting.into_iter().map(|name| (name, revert_reason.to_owned())).collect();
    Err(Summary::not_started(Outcome::NeedsForce, alive_count, reasons))
}

/// How a request for a rollout has ended.
#[derive(Clone, Copy)]
enum Outcome {
    /// The rollout was not attempted, because members are absent.
    MembersAbsent,
    /// The rollout was not attempted, because members would revert it when they restart.
    NeedsForce,
    Failed,
    Done {
        has_changed: bool,
    },
}

/// The summary of a rollout for the log and the response. The module's documentation describes the fields.
struct Summary {
    outcome: Outcome,
    step: Option<&'static str>,
    nodes: usize,
    acknowledged: usize,
    failed: BTreeMap<String, String>,
}

impl Summary {
    /// `reasons` names the members that prevented the start.
    fn not_started(outcome: Outcome, nodes: usize, reasons: BTreeMap<String, String>) -> Self {
        Self { outcome, step: None, nodes, acknowledged: 0, failed: reasons }
    }

    /// `was_current` is true if the cluster already had the key or label. The rollout runs even then, because a member
    /// that sends no report may be a step behind.
    fn of_rollout(result: Result<Rollout, Rollout>, was_current: bool) -> Self {
        let (outcome, rollout) = match result {
            Ok(rollout) => (Outcome::Done { has_changed: !was_current }, rollout),
            Err(rollout) => (Outcome::Failed, rollout),
        };
        let step = if is_prevented_by_dead_member(&rollout) { None } else { Some(rollout.step) };
        let failed = rollout.failed.into_iter().map(|(id, reason)| (id.name().to_owned(), reason)).collect();
        Self { outcome, step, nodes: rollout.members, acknowledged: rollout.acknowledged, failed }
    }

    fn log(&self, command: &str) {
        let result = match self.outcome {
            Outcome::Done { .. } => Ok(()),
            Outcome::MembersAbsent | Outcome::NeedsForce | Outcome::Failed => Err(self.to_error()),
        };
        let is_unchanged = matches!(self.outcome, Outcome::Done { has_changed: false });
        let remark = if is_unchanged { " (nothing changed)" } else { "" };
        let _ = log_command(format_args!("{command}{remark}"), result);
    }

    fn to_error(&self) -> Refused {
        let Self { nodes, acknowledged, .. } = self;
        let failed_names: Vec<_> = self.failed.keys().map(String::as_str).collect();
        let failed = failed_names.join(", ");
        Refused::conflict(format!("{acknowledged} of {nodes} nodes acknowledged; missing: {failed}"))
    }

    /// Builds the response. After a success, this asks the members for their reports, to list those that will lose the
    /// change when they restart. `persists` tells from a report whether its member keeps the change.
    async fn to_response(&self, admin: &AdminState, persists: impl Fn(&Report) -> bool) -> Value {
        let mut response = json!({
            "done": matches!(self.outcome, Outcome::Done { .. }),
            "step": self.step,
            "nodes": self.nodes,
            "acknowledged": self.acknowledged,
            "failed": self.failed,
        });

        match self.outcome {
            Outcome::MembersAbsent => {}
            Outcome::NeedsForce => response["needs_force"] = true.into(),
            Outcome::Failed => response["changed"] = Value::Null,
            Outcome::Done { has_changed } => {
                response["changed"] = has_changed.into();
                let forgetting_nodes = nodes_where(admin, |report| !persists(report)).await;
                response["forgotten_at"] = forgetting_nodes.into();
            }
        }
        response
    }
}

/// Returns whether the rollout refused to start because of a dead member that only peers know of.
///
/// The only other reason not to start is an error on this node. Such a rollout counts no member but this node.
fn is_prevented_by_dead_member(rollout: &Rollout) -> bool {
    let counts_only_this_node = rollout.members == 1;
    rollout.step == NOT_STARTED && !counts_only_this_node
}

/// Collects the members' reports, and returns the names of the members whose report meets `condition`.
async fn nodes_where(admin: &AdminState, condition: impl Fn(&Report) -> bool) -> Vec<String> {
    let mut reports = reports::all(admin).await;
    reports.retain(|_, report| report.as_ref().is_ok_and(&condition));
    reports.into_keys().collect()
}

/// Collects the members' reports, and returns whether `condition` holds for every report that arrives.
async fn all_reports_match(admin: &AdminState, condition: impl Fn(&Report) -> bool) -> bool {
    let reports = reports::all(admin).await;
    reports.values().flatten().all(condition)
}
