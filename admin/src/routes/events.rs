//! Streams of membership events and log lines, as server-sent events.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use actix_memberlist::{MemberEvent, Name, Replay};
use actix_web::http::StatusCode;
use actix_web::web::{Bytes, Data, Query};
use actix_web::{HttpRequest, HttpResponse};
use futures_util::{Stream, StreamExt, stream};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tracing::Level;
use tracing::level_filters::LevelFilter;

use super::{Answer, members, signed};
use crate::access::is_trusted;
use crate::doctor;
use crate::history;
use crate::logs::LogLine;
use crate::refused::Refused;
use crate::state::AdminState;

/// After this time without an event a comment is sent, so that the reader, and proxies in between,
/// see that the stream still works. The live page takes a node for lost if it misses a few of them.
const SILENCE: Duration = Duration::from_secs(3);

#[derive(Deserialize)]
pub(super) struct Past {
    /// A span such as `1h`: the snapshot then includes the joins, leaves and deaths in that time.
    since: Option<String>,
}

/// First a snapshot, then each change.
pub(super) async fn events(admin: Data<AdminState>, past: Query<Past>, request: HttpRequest) -> Answer {
    let since = past.since.as_deref().map(humantime::parse_duration).transpose();
    let since = since.map_err(|error| Refused(StatusCode::BAD_REQUEST, format!("since: {error}")))?;
    let place = place(&admin, &request)?;
    let (events, told) = (Box::pin(admin.node.events(Replay::Snapshot)), None);
    // The permit is released when the stream ends, or its reader disconnects.
    let all = stream::unfold(
        (admin, events, told, place),
        move |(admin, mut events, mut told, place)| async move {
            let piece = match back(&admin, &mut told) {
                Some(back) => back,
                None => match timeout(SILENCE, events.next()).await {
                    Ok(event) => written(&admin, &event?, since).await,
                    Err(_) => Bytes::from_static(b": still there\n\n"),
                },
            };
            // The snapshot already shows which members are on probation.
            told.get_or_insert_with(|| admin.node.view().on_probation().cloned().collect());
            Some((Ok::<_, Infallible>(piece), (admin, events, told, place)))
        },
    );
    Ok(streamed(all))
}

/// An event for a member that is back on probation. There is no membership event for that, since it
/// stays dead. Each such member is reported once.
fn back(admin: &AdminState, told: &mut Option<BTreeSet<Name>>) -> Option<Bytes> {
    let (told, view) = (told.as_mut()?, admin.node.view());
    told.retain(|name| view.is_on_probation(name));
    let name = view.on_probation().find(|name| !told.contains(*name))?.clone();
    told.insert(name.clone());
    let why =
        admin.node.why(&name).and_then(|mut why| why.accusations.pop()).map(|(accusation, _)| accusation);
    let text = format!("{name} is {}", doctor::probation(&admin.node, &view, &name)?);
    let object = json!({ "event": "probation", "member": view.get(&name), "why": why, "text": text });
    Some(format!("event: probation\ndata: {}\n\n", signed(admin, object)).into())
}

/// A permit for one more stream, which is released when the stream ends.
fn place(admin: &AdminState, request: &HttpRequest) -> Result<OwnedSemaphorePermit, Refused> {
    admin.streams[usize::from(is_trusted(request))]
        .clone()
        .try_acquire_owned()
        .map_err(|_| Refused::busy("event streams"))
}

fn streamed(all: impl Stream<Item = Result<Bytes, Infallible>> + 'static) -> HttpResponse {
    let mut response = HttpResponse::Ok();
    response.content_type("text/event-stream").insert_header(("cache-control", "no-store"));
    // Without this, nginx and similar proxies hold events back until a buffer is full.
    response.insert_header(("x-accel-buffering", "no")).streaming(all)
}

#[derive(Deserialize)]
pub(super) struct Wanted {
    #[serde(default)]
    level: Option<String>,
    /// Whether the stream goes on with new lines.
    #[serde(default = "yes")]
    follow: bool,
}

fn yes() -> bool {
    true
}

/// First the last lines, then each new one.
pub(super) async fn logs(admin: Data<AdminState>, wanted: Query<Wanted>, request: HttpRequest) -> Answer {
    let level = wanted.level.as_deref().unwrap_or("info").trim().to_lowercase();
    let level: LevelFilter = level.parse().map_err(|_| {
        Refused(StatusCode::BAD_REQUEST, format!("{level:?} is no level: error, warn, info, debug or trace"))
    })?;
    let lines =
        admin.logs.get().ok_or_else(|| Refused::conflict("this program does not keep its log for others"))?;
    let (place, (kept, reader)) = (place(&admin, &request)?, lines.follow(level));
    let kept: Vec<_> = kept.iter().map(|line| Ok(written_line(&admin, line))).collect();
    if !wanted.follow {
        return Ok(streamed(stream::iter(kept)));
    }
    let new = stream::unfold((admin, reader, place), async |(admin, mut reader, place)| {
        // The stream ends with the node.
        if !admin.node.is_running() {
            return None;
        }
        let piece = match timeout(SILENCE, reader.next()).await {
            Ok(Ok(line)) => written_line(&admin, &line),
            Ok(Err(missed)) => {
                let text = format!("{missed} lines came too fast to be shown").into();
                written_line(&admin, &LogLine { cause: None, level: Level::WARN, text })
            }
            Err(_) => Bytes::from_static(b": still there\n\n"),
        };
        Some((Ok::<_, Infallible>(piece), (admin, reader, place)))
    });
    Ok(streamed(stream::iter(kept).chain(new)))
}

async fn written(admin: &AdminState, event: &MemberEvent, since: Option<Duration>) -> Bytes {
    let mut object = signed(admin, json!(event));
    object["text"] = event.to_string().into();
    if let MemberEvent::Unreachable { .. } = event {
        object["member"]["unreachable"] = true.into();
    }
    if let MemberEvent::Snapshot(view) = event {
        object["view"]["members"] = members::list(admin, view).await.into();
        if let Some(span) = since {
            object["history"] = history::before(admin.history.clone(), view.rev(), span).await;
        }
    }
    format!("event: {}\ndata: {object}\n\n", event.kind()).into()
}

fn written_line(admin: &AdminState, line: &LogLine) -> Bytes {
    let object = json!({ "level": line.level.to_string().to_lowercase(), "text": &*line.text });
    format!("event: log\ndata: {}\n\n", signed(admin, object)).into()
}
