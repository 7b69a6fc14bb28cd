//! Streams of membership events and log lines, as server-sent events.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use actix_memberlist::internal::close_stream;
use actix_memberlist::{MemberEvent, Name, Replay};
use actix_web::http::StatusCode;
use actix_web::web::{Bytes, Data, Query};
use actix_web::{HttpRequest, HttpResponse};
use futures_util::future::Either;
use futures_util::{Stream, StreamExt, stream};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tracing::Level;
use tracing::level_filters::LevelFilter;

use super::{Answer, members, with_time_and_node};
use crate::access::is_trusted;
use crate::doctor;
use crate::history;
use crate::logs::LogLine;
use crate::refused::Refused;
use crate::state::{AdminState, OwnServer};

/// The idle time after which the server sends a keep-alive comment. The comment shows clients and proxies
/// that the stream is still open. The live page reports lost contact after missing a few keep-alives.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Deserialize)]
pub(super) struct Past {
    /// How much history to include, as a duration such as `1h`. If set, the initial snapshot also lists the
    /// joins, leaves and deaths in that period.
    since: Option<String>,
}

/// Streams a snapshot of the membership, followed by an event for each membership change.
pub(super) async fn events(admin: Data<AdminState>, past: Query<Past>, request: HttpRequest) -> Answer {
    let since = past.since.as_deref().map(humantime::parse_duration).transpose();
    let since = since.map_err(|error| Refused(StatusCode::BAD_REQUEST, format!("since: {error}")))?;
    let (permit, closing) = (acquire_permit(&admin, &request)?, closing(&admin, &request));
    let (events, reported) = (Box::pin(admin.node.events(Replay::Snapshot)), None);
    // The permit is released when the stream ends or the client disconnects.
    let all = stream::unfold(
        (admin, events, reported, permit),
        move |(admin, mut events, mut reported, permit)| async move {
            let piece = match probation_event(&admin, &mut reported) {
                Some(event) => event,
                None => match timeout(KEEP_ALIVE_INTERVAL, events.next()).await {
                    Ok(event) => format_event(&admin, &event?, since).await,
                    Err(_) => Bytes::from_static(b": still there\n\n"),
                },
            };
            // The snapshot already shows which members are on probation.
            reported.get_or_insert_with(|| admin.node.view().on_probation().cloned().collect());
            Some((Ok::<_, Infallible>(piece), (admin, events, reported, permit)))
        },
    );
    Ok(event_stream(all.take_until(closing)))
}

/// Returns an event for a member that flap damping has put on probation. Members that are already in
/// `reported` are skipped.
///
/// The library emits no event for probation, because the member simply stays dead. This function therefore
/// creates the event itself.
fn probation_event(admin: &AdminState, reported: &mut Option<BTreeSet<Name>>) -> Option<Bytes> {
    let (reported, view) = (reported.as_mut()?, admin.node.view());
    reported.retain(|name| view.is_on_probation(name));
    let name = view.on_probation().find(|name| !reported.contains(*name))?.clone();
    reported.insert(name.clone());
    let why =
        admin.node.why(&name).and_then(|mut why| why.accusations.pop()).map(|(accusation, _)| accusation);
    let text = format!("{name} is {}", doctor::flapping(&admin.node, &view, &name)?);
    let object = json!({ "event": "probation", "member": view.get(&name), "why": why, "text": text });
    Some(format!("event: probation\ndata: {}\n\n", with_time_and_node(admin, object)).into())
}

/// Acquires a permit for a new event or log stream. Fails if too many streams are already open.
fn acquire_permit(admin: &AdminState, request: &HttpRequest) -> Result<OwnedSemaphorePermit, Refused> {
    admin.streams[usize::from(is_trusted(request))]
        .clone()
        .try_acquire_owned()
        .map_err(|_| Refused::busy("event streams"))
}

/// Returns a future that completes when a stream must end, so that the application's server can stop. The admin
/// server runs longer, and its streams also show the leave.
fn closing(admin: &AdminState, request: &HttpRequest) -> impl Future<Output = ()> + use<> {
    match request.app_data::<OwnServer>() {
        Some(OwnServer) => Either::Left(pending()),
        None => Either::Right(close_stream(&admin.node)),
    }
}

fn event_stream(all: impl Stream<Item = Result<Bytes, Infallible>> + 'static) -> HttpResponse {
    let mut response = HttpResponse::Ok();
    response.content_type("text/event-stream").insert_header(("cache-control", "no-store"));
    // Without this header, nginx and similar proxies buffer the events.
    response.insert_header(("x-accel-buffering", "no")).streaming(all)
}

#[derive(Deserialize)]
pub(super) struct Wanted {
    #[serde(default)]
    level: Option<String>,
    /// Whether to keep streaming new lines.
    #[serde(default = "yes")]
    follow: bool,
}

fn yes() -> bool {
    true
}

/// Streams the buffered log lines followed by each new line.
pub(super) async fn logs(admin: Data<AdminState>, wanted: Query<Wanted>, request: HttpRequest) -> Answer {
    let level = wanted.level.as_deref().unwrap_or("info").trim().to_lowercase();
    let level: LevelFilter = level.parse().map_err(|_| {
        Refused(
            StatusCode::BAD_REQUEST,
            format!("{level:?} is not a log level; expected error, warn, info, debug or trace"),
        )
    })?;
    let lines = admin
        .logs
        .get()
        .ok_or_else(|| Refused::conflict("the application does not expose its log; see Admin::with_logs"))?;
    let (permit, (kept, reader)) = (acquire_permit(&admin, &request)?, lines.follow(level));
    let kept: Vec<_> = kept.iter().map(|line| Ok(format_line(&admin, line))).collect();
    if !wanted.follow {
        return Ok(event_stream(stream::iter(kept)));
    }
    let closing = closing(&admin, &request);
    let new = stream::unfold((admin, reader, permit), async |(admin, mut reader, permit)| {
        // End the stream when the node stops.
        if !admin.node.is_running() {
            return None;
        }
        let piece = match timeout(KEEP_ALIVE_INTERVAL, reader.next()).await {
            Ok(Ok(line)) => format_line(&admin, &line),
            Ok(Err(missed)) => {
                let text = format!("skipped {missed} lines because the client is too slow").into();
                format_line(&admin, &LogLine { level: Level::WARN, text })
            }
            Err(_) => Bytes::from_static(b": still there\n\n"),
        };
        Some((Ok::<_, Infallible>(piece), (admin, reader, permit)))
    });
    Ok(event_stream(stream::iter(kept).chain(new.take_until(closing))))
}

async fn format_event(admin: &AdminState, event: &MemberEvent, since: Option<Duration>) -> Bytes {
    let mut object = with_time_and_node(admin, json!(event));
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

fn format_line(admin: &AdminState, line: &LogLine) -> Bytes {
    let object = json!({ "level": line.level.to_string().to_lowercase(), "text": &*line.text });
    format!("event: log\ndata: {}\n\n", with_time_and_node(admin, object)).into()
}
