//! The routes for the application's data. Each calls one method of [`ClusterData`](crate::ClusterData).

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use actix_memberlist::internal::decode_text;
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use actix_web::http::header::{ContentType, X_CONTENT_TYPE_OPTIONS};
use actix_web::web::{Data, Json, Path, Payload, Query};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::control::log_command;
use super::{RouteResult, respond, with_time_and_node};
use crate::data::{DataError, Import, MAX_FILE, Survey};
use crate::refused::Refused;
use crate::state::AdminState;

impl From<DataError> for Refused {
    fn from(error: DataError) -> Self {
        let status = match error {
            DataError::NotFound(_) => StatusCode::NOT_FOUND,
            DataError::NotExposed(_) => StatusCode::FORBIDDEN,
            DataError::Invalid(_) => StatusCode::BAD_REQUEST,
            DataError::Refused(_) => StatusCode::CONFLICT,
            DataError::Incomplete(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error)
    }
}

/// Logs a command that changes data, and returns its outcome. The log gets no values, because they may be secrets.
fn log_change<T>(command: impl Display, outcome: Result<T, DataError>) -> Result<T, Refused> {
    match outcome {
        // This error can quote a value, so only the client receives its message.
        Err(error @ DataError::Invalid(_)) => {
            let redacted = Refused::bad_request("invalid input");
            let _ = log_command::<()>(command, Err(redacted));
            Err(error.into())
        }
        outcome => log_command(command, outcome.map_err(Refused::from)),
    }
}

/// Responds with the items of a survey in the field `subject`, and with the members that the survey lacks.
fn respond_with_survey(admin: &AdminState, subject: &str, survey: Survey<impl Serialize>) -> RouteResult {
    respond(admin, json!({ subject: survey.items, "missing": survey.missing, "unasked": survey.unasked }))
}

/// Responds with `object` and one more field. That field is serialized directly, because a conversion to [`Value`]
/// might round its numbers.
fn respond_with_raw_field(
    admin: &AdminState,
    object: Value,
    name: &str,
    value: impl Serialize,
) -> RouteResult {
    #[derive(Serialize)]
    struct Extended<'f, T> {
        #[serde(flatten)]
        object: Value,
        #[serde(flatten)]
        field: BTreeMap<&'f str, T>,
    }

    let body = Extended { object: with_time_and_node(admin, object), field: BTreeMap::from([(name, value)]) };
    Ok(HttpResponse::Ok().json(body))
}

pub(super) async fn maps(admin: Data<AdminState>) -> RouteResult {
    let survey = admin.data.maps().await;
    respond_with_survey(&admin, "maps", survey)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct OptionalKey {
    key: Option<String>,
}

/// Returns the value of one key, or all entries if the query has no key.
pub(super) async fn entries(
    admin: Data<AdminState>,
    map: Path<String>,
    query: Query<OptionalKey>,
) -> RouteResult {
    if let Some(key) = &query.key {
        let value = admin.data.entry(&map, key)?;
        respond_with_raw_field(&admin, json!({ "map": *map, "key": key }), "value", value)
    } else {
        let entries = admin.data.entries(&map).await?;
        respond_with_raw_field(&admin, json!({ "map": *map }), "entries", entries)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Entry {
    key: String,
    value: Box<RawValue>,
}

pub(super) async fn set(admin: Data<AdminState>, map: Path<String>, entry: Json<Entry>) -> RouteResult {
    // `set_entry` expects a string without its quotes, and any other value as JSON.
    let json = entry.value.get();
    let value = serde_json::from_str::<String>(json).unwrap_or_else(|_| json.to_owned());

    let outcome = admin.data.set_entry(&map, &entry.key, &value).await;
    let change = log_change(format_args!("maps {map} set {}", entry.key), outcome)?;
    respond(&admin, json!(change))
}

/// A request that names a key of a map, of a rate limiter or of a group of actors.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Key {
    key: String,
}

pub(super) async fn delete(admin: Data<AdminState>, map: Path<String>, request: Json<Key>) -> RouteResult {
    let outcome = admin.data.delete_entry(&map, &request.key).await;
    let change = log_change(format_args!("maps {map} delete {}", request.key), outcome)?;
    respond(&admin, json!(change))
}

pub(super) async fn export(admin: Data<AdminState>, map: Path<String>) -> RouteResult {
    let file = admin.data.export(&map).await?;
    Ok(HttpResponse::Ok()
        .insert_header(ContentType::json())
        .insert_header((X_CONTENT_TYPE_OPTIONS, "nosniff"))
        .body(file))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ImportOptions {
    #[serde(default)]
    replace: bool,
    #[serde(default)]
    dry_run: bool,
}

pub(super) async fn import(
    admin: Data<AdminState>,
    map: Path<String>,
    options: Query<ImportOptions>,
    body: Payload,
) -> RouteResult {
    let _permit = admin.import_permit.try_acquire().map_err(|_| Refused::busy("imports"))?;
    let bytes = match body.to_bytes_limited(MAX_FILE).await {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(error)) => return Err(Refused::bad_request(error)),
        Err(_limit_exceeded) => return Err(Refused::too_large(MAX_FILE)),
    };
    // This error is not returned yet, because a real import must log it like any other failure.
    let file =
        decode_text(&bytes).map_err(|reason| DataError::Invalid(format!("{reason}; nothing was imported")));
    let mode = if options.replace { Import::Replace } else { Import::Merge };

    if options.dry_run {
        let planned_change = admin.data.check_import(&map, file?, mode).await?;
        let mut object = json!(planned_change);
        object["dry_run"] = true.into();
        return respond(&admin, object);
    }

    let outcome = match file {
        Ok(file) => admin.data.import(&map, file, mode).await,
        Err(error) => Err(error),
    };
    let flag = if options.replace { " --replace" } else { "" };
    let change = log_change(format_args!("maps {map} import{flag}"), outcome)?;
    respond(&admin, json!(change))
}

pub(super) async fn jobs(admin: Data<AdminState>) -> RouteResult {
    let survey = admin.data.jobs().await;
    respond_with_survey(&admin, "jobs", survey)
}

pub(super) async fn run_job(admin: Data<AdminState>, job: Path<String>) -> RouteResult {
    let outcome = admin.data.run_job(&job).await;
    let status = log_change(format_args!("jobs run {job}"), outcome)?;
    respond(&admin, json!({ "job": status }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Pause {
    seconds: Option<u64>,
}

pub(super) async fn pause_job(admin: Data<AdminState>, job: Path<String>, pause: Json<Pause>) -> RouteResult {
    if pause.seconds == Some(0) {
        return Err(Refused::bad_request("a pause must last at least a second"));
    }
    let duration = pause.seconds.map(Duration::from_secs);
    let outcome = admin.data.pause_job(&job, duration).await;

    let option = pause.seconds.map_or_default(|seconds| format!(" --for {seconds}s"));
    let status = log_change(format_args!("jobs pause {job}{option}"), outcome)?;
    respond(&admin, json!({ "job": status }))
}

pub(super) async fn resume_job(admin: Data<AdminState>, job: Path<String>) -> RouteResult {
    let outcome = admin.data.resume_job(&job).await;
    let status = log_change(format_args!("jobs resume {job}"), outcome)?;
    respond(&admin, json!({ "job": status }))
}

pub(super) async fn sessions(admin: Data<AdminState>) -> RouteResult {
    let stores = admin.data.sessions().await?;
    respond(&admin, json!({ "stores": stores }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SessionFilter {
    field: String,
    value: String,
}

pub(super) async fn end_sessions(admin: Data<AdminState>, filter: Json<SessionFilter>) -> RouteResult {
    let outcome = admin.data.end_sessions(&filter.field, &filter.value).await;
    let ended_count = log_change(format_args!("sessions end by {}", filter.field), outcome)?;
    respond(&admin, json!({ "ended": ended_count }))
}

pub(super) async fn end_all_sessions(admin: Data<AdminState>) -> RouteResult {
    let outcome = admin.data.end_all_sessions().await;
    let ended_count = log_change("sessions end --all", outcome)?;
    respond(&admin, json!({ "ended": ended_count }))
}

pub(super) async fn rate_limiters(admin: Data<AdminState>) -> RouteResult {
    let describe = |(name, is_exposed)| json!({ "name": name, "exposed": is_exposed });
    let limiters: Value = admin.data.rate_limiters().into_iter().map(describe).collect();
    respond(&admin, json!({ "limiters": limiters }))
}

pub(super) async fn rate_limit(
    admin: Data<AdminState>,
    name: Path<String>,
    query: Query<Key>,
) -> RouteResult {
    let status = admin.data.rate_limit(&name, &query.key).await?;
    respond(&admin, json!(status))
}

pub(super) async fn reset_rate_limit(
    admin: Data<AdminState>,
    name: Path<String>,
    request: Json<Key>,
) -> RouteResult {
    let outcome = admin.data.reset_rate_limit(&name, &request.key).await;
    // The key is not logged, because it can be an API token.
    log_change(format_args!("rate-limits {name} --reset"), outcome)?;
    respond(&admin, json!({ "reset": true }))
}

pub(super) async fn actors(admin: Data<AdminState>) -> RouteResult {
    let survey = admin.data.actors().await;
    respond_with_survey(&admin, "actors", survey)
}

pub(super) async fn owner(admin: Data<AdminState>, name: Path<String>, query: Query<Key>) -> RouteResult {
    let owner = admin.data.owner_of(&name, &query.key)?;
    respond(&admin, json!({ "name": *name, "key": query.key, "owner": owner.name() }))
}

pub(super) async fn delete_state(
    admin: Data<AdminState>,
    name: Path<String>,
    request: Json<Key>,
) -> RouteResult {
    let outcome = admin.data.delete_state(&name, &request.key).await;
    let had_state = log_change(format_args!("actors {name} --delete {}", request.key), outcome)?;
    respond(&admin, json!({ "name": *name, "key": request.key, "deleted": had_state }))
}

pub(super) async fn topics(admin: Data<AdminState>) -> RouteResult {
    let survey = admin.data.topics().await;
    respond_with_survey(&admin, "topics", survey)
}
