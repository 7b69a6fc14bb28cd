//! The routes for the application's data. Each calls one method of [`ClusterData`](crate::ClusterData).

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

use super::control::logged;
use super::{Answer, answer, with_time_and_node};
use crate::data::{DataError, Import, MAX_FILE, Survey};
use crate::refused::Refused;
use crate::state::AdminState;

type Admin = Data<AdminState>;

impl From<DataError> for Refused {
    fn from(error: DataError) -> Self {
        let status = match error {
            DataError::NotFound(_) => StatusCode::NOT_FOUND,
            DataError::NotExposed(_) => StatusCode::FORBIDDEN,
            DataError::Invalid(_) => StatusCode::BAD_REQUEST,
            DataError::Refused(_) => StatusCode::CONFLICT,
            DataError::Incomplete(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(status, error.to_string())
    }
}

/// Logs a command that changes data. The log gets no values, because they may be secrets.
fn changed<T>(command: impl Display, outcome: Result<T, DataError>) -> Result<T, Refused> {
    match outcome {
        // This message can quote a value.
        Err(error @ DataError::Invalid(_)) => {
            let hidden = Refused(StatusCode::BAD_REQUEST, "invalid input".to_owned());
            logged(command, Err(hidden)).map_err(|_| error.into())
        }
        outcome => logged(command, outcome.map_err(Refused::from)),
    }
}

fn listing(admin: &Admin, subject: &str, survey: Survey<impl Serialize>) -> Answer {
    answer(admin, json!({ subject: survey.items, "missing": survey.missing, "unasked": survey.unasked }))
}

/// Responds with an object that has one more field, whose numbers a [`Value`] might round.
fn answer_exactly(admin: &Admin, object: Value, field: &str, value: impl Serialize) -> Answer {
    #[derive(Serialize)]
    struct Extended<'f, T> {
        #[serde(flatten)]
        object: Value,
        #[serde(flatten)]
        field: std::collections::BTreeMap<&'f str, T>,
    }
    Ok(HttpResponse::Ok()
        .json(Extended { object: with_time_and_node(admin, object), field: [(field, value)].into() }))
}

pub(super) async fn maps(admin: Admin) -> Answer {
    listing(&admin, "maps", admin.data.maps().await)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct OptionalKey {
    key: Option<String>,
}

pub(super) async fn entries(admin: Admin, map: Path<String>, query: Query<OptionalKey>) -> Answer {
    match &query.key {
        Some(key) => {
            answer_exactly(&admin, json!({ "map": *map, "key": key }), "value", admin.data.entry(&map, key)?)
        }
        None => answer_exactly(&admin, json!({ "map": *map }), "entries", admin.data.entries(&map).await?),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Entry {
    key: String,
    value: Box<RawValue>,
}

pub(super) async fn set(admin: Admin, map: Path<String>, entry: Json<Entry>) -> Answer {
    let value = serde_json::from_str(entry.value.get()).unwrap_or_else(|_| entry.value.get().to_owned());
    let change = admin.data.set_entry(&map, &entry.key, &value).await;
    answer(&admin, json!(changed(format_args!("maps {map} set {}", entry.key), change)?))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Key {
    key: String,
}

pub(super) async fn delete(admin: Admin, map: Path<String>, asked: Json<Key>) -> Answer {
    let change = admin.data.delete_entry(&map, &asked.key).await;
    answer(&admin, json!(changed(format_args!("maps {map} delete {}", asked.key), change)?))
}

pub(super) async fn export(admin: Admin, map: Path<String>) -> Answer {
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
    admin: Admin,
    map: Path<String>,
    options: Query<ImportOptions>,
    body: Payload,
) -> Answer {
    let _only_import = admin.imports.try_acquire().map_err(|_| Refused::busy("imports"))?;
    let bytes = body.to_bytes_limited(MAX_FILE).await.map_err(|_| Refused::too_large(MAX_FILE))?;
    let bytes = bytes.map_err(|error| Refused(StatusCode::BAD_REQUEST, error.to_string()))?;
    let (mode, flag) = if options.replace { (Import::Replace, " --replace") } else { (Import::Merge, "") };
    let change = match decode_text(&bytes) {
        Ok(file) if options.dry_run => admin.data.check_import(&map, file, mode).await,
        Ok(file) => admin.data.import(&map, file, mode).await,
        Err(why) => Err(DataError::Invalid(format!("{why}; nothing was imported"))),
    };

    if options.dry_run {
        let mut planned = json!(change?);
        planned["dry_run"] = true.into();
        return answer(&admin, planned);
    }
    answer(&admin, json!(changed(format_args!("maps {map} import{flag}"), change)?))
}

pub(super) async fn jobs(admin: Admin) -> Answer {
    listing(&admin, "jobs", admin.data.jobs().await)
}

pub(super) async fn run_job(admin: Admin, job: Path<String>) -> Answer {
    let status = admin.data.run_job(&job).await;
    answer(&admin, json!({ "job": changed(format_args!("jobs run {job}"), status)? }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Pause {
    seconds: Option<u64>,
}

pub(super) async fn pause_job(admin: Admin, job: Path<String>, pause: Json<Pause>) -> Answer {
    if pause.seconds == Some(0) {
        return Err(Refused(StatusCode::BAD_REQUEST, "a pause must last at least a second".to_owned()));
    }
    let status = admin.data.pause_job(&job, pause.seconds.map(Duration::from_secs)).await;
    let option = pause.seconds.map(|seconds| format!(" --for {seconds}s")).unwrap_or_default();
    answer(&admin, json!({ "job": changed(format_args!("jobs pause {job}{option}"), status)? }))
}

pub(super) async fn resume_job(admin: Admin, job: Path<String>) -> Answer {
    let status = admin.data.resume_job(&job).await;
    answer(&admin, json!({ "job": changed(format_args!("jobs resume {job}"), status)? }))
}

pub(super) async fn sessions(admin: Admin) -> Answer {
    answer(&admin, json!({ "stores": admin.data.sessions().await? }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SessionFilter {
    field: String,
    value: String,
}

pub(super) async fn end_sessions(admin: Admin, filter: Json<SessionFilter>) -> Answer {
    let ended = admin.data.end_sessions(&filter.field, &filter.value).await;
    answer(&admin, json!({ "ended": changed(format_args!("sessions end by {}", filter.field), ended)? }))
}

pub(super) async fn end_all_sessions(admin: Admin) -> Answer {
    let ended = admin.data.end_all_sessions().await;
    answer(&admin, json!({ "ended": changed(format_args!("sessions end --all"), ended)? }))
}

pub(super) async fn rate_limiters(admin: Admin) -> Answer {
    let describe = |(name, is_exposed)| json!({ "name": name, "exposed": is_exposed });
    let limiters: Value = admin.data.rate_limiters().into_iter().map(describe).collect();
    answer(&admin, json!({ "limiters": limiters }))
}

pub(super) async fn rate_limit(admin: Admin, name: Path<String>, query: Query<Key>) -> Answer {
    answer(&admin, json!(admin.data.rate_limit(&name, &query.key).await?))
}

pub(super) async fn reset_rate_limit(admin: Admin, name: Path<String>, asked: Json<Key>) -> Answer {
    let outcome = admin.data.reset_rate_limit(&name, &asked.key).await;
    // The key is not logged, because it can be an API token.
    changed(format_args!("rate-limits {name} --reset"), outcome)?;
    answer(&admin, json!({ "reset": true }))
}

pub(super) async fn actors(admin: Admin) -> Answer {
    listing(&admin, "actors", admin.data.actors().await)
}

pub(super) async fn owner(admin: Admin, name: Path<String>, query: Query<Key>) -> Answer {
    let owner = admin.data.owner_of(&name, &query.key)?;
    answer(&admin, json!({ "name": *name, "key": query.key, "owner": owner.name() }))
}

pub(super) async fn delete_state(admin: Admin, name: Path<String>, asked: Json<Key>) -> Answer {
    let outcome = admin.data.delete_state(&name, &asked.key).await;
    let deleted = changed(format_args!("actors {name} --delete {}", asked.key), outcome)?;
    answer(&admin, json!({ "name": *name, "key": asked.key, "deleted": deleted }))
}

pub(super) async fn topics(admin: Admin) -> Answer {
    listing(&admin, "topics", admin.data.topics().await)
}
