//! Streams of membership events and log lines, as server-sent events.
//!
//! A member is on *probation* (flap damping) if it has failed so often that it stays dead until it has been stable for
//! a while.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use actix_memberlist::internal::close_stream;
use actix_memberlist::member_info::Name;
use actix_memberlist::{MemberEvent, Replay};
use actix_web::web::{Bytes, Data, Query};
use actix_web::{HttpRequest, HttpResponse};
use futures_util::future::Either;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tracing::Level;
use tracing::level_filters::LevelFilter;

use super::{RouteResult, members, with_time_and_node};
use crate::access::is_trusted;
use crate::doctor;
use crate::history;
use crate::logs::{LogLine, LogReader};
use crate::refused::Refused;
use crate::state::{AdminState, DedicatedServer};

/// The idle time after which the server sends a keep-alive comment. The comment shows clients and proxies
/// that the stream is still open. The live page reports lost contact after missing a few keep-alives.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);

const KEEP_ALIVE_COMMENT: &[u8] = b": still there\n\n";

/// The query of a stream of membership events.
#[derive(Deserialize)]
pub(super) struct EventsQuery {
    /// How much history to include, as a duration such as `1h`. If set, the initial snapshot also lists the
    /// joins, leaves and deaths in that period.
    since: Option<String>,
}

/// Streams a snapshot of the membership, followed by an event for each membership change.
pub(super) async fn events(
    admin: Data<AdminState>,
    query: Query<EventsQuery>,
    request: HttpRequest,
) -> RouteResult {
    let history_period = query.since.as_deref().map(parse_period).transpose()?;
    let permit = acquire_permit(&admin, &request)?;
    let close_signal = close_signal(&admin, &request);

    let events = admin.node.events(Replay::Snapshot).boxed();
    let subscription =
        EventSubscription { admin, events, history_period, known_on_probation: None, _permit: permit };
    let chunks = stream::unfold(subscription, async |mut subscription| {
        let chunk = subscription.next_chunk().await?;
        Some((chunk, subscription))
    });
    Ok(streaming_response(chunks.take_until(close_signal)))
}

fn parse_period(text: &str) -> Result<Duration, Refused> {
    humantime::parse_duration(text).map_err(|error| Refused::bad_request(format!("since: {error}")))
}

/// The state of one client's stream of membership events.
struct EventSubscription {
    admin: Data<AdminState>,
    events: BoxStream<'static, MemberEvent>,
    /// How much history a snapshot includes.
    history_period: Option<Duration>,
    /// The members on probation of which the client already knows. It is `None` until the first chunk.
    known_on_probation: Option<BTreeSet<Name>>,
    /// Released when the stream ends or the client disconnects.
    _permit: OwnedSemaphorePermit,
}

impl EventSubscription {
    /// Returns the next event or keep-alive comment, or `None` if the node has stopped.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        if let Some(chunk) = self.next_probation_event() {
            return Some(chunk);
        }

        let chunk = match timeout(KEEP_ALIVE_INTERVAL, self.events.next()).await {
            Ok(Some(event)) => format_event(&self.admin, &event, self.history_period).await,
            Ok(None) => return None,
            Err(_elapsed) => Bytes::from_static(KEEP_ALIVE_COMMENT),
        };

        // The initial snapshot already shows which members are on probation.
        if self.known_on_probation.is_none() {
            let view = self.admin.node.view();
            self.known_on_probation = Some(view.on_probation().cloned().collect());
        }
        Some(chunk)
    }

    /// Returns an event for a member that flap damping has put on probation, unless the client already knows.
    ///
    /// The library emits no event for probation, because the member simply stays dead. This function therefore
    /// creates the event itself.
    fn next_probation_event(&mut self) -> Option<Bytes> {
        // No event may precede the initial snapshot.
        let known = self.known_on_probation.as_mut()?;
        let node = &self.admin.node;
        let view = node.view();

        // A member whose probation has ended is forgotten, so that its next probation is reported too.
        known.retain(|name| view.is_on_probation(name));
        let name = view.on_probation().find(|name| !known.contains(*name))?;
        known.insert(name.clone());

        let history = node.why(name);
        let flapping = doctor::describe_flapping(node, &view, name)?;
        let object = json!({
            "event": "probation",
            "member": view.get(name),
            "why": members::latest_accusation_json(history.as_ref()),
            "text": format!("{name} is {flapping}"),
        });
        Some(encode("probation", &with_time_and_node(&self.admin, object)))
    }
}

async fn format_event(admin: &AdminState, event: &MemberEvent, history_period: Option<Duration>) -> Bytes {
    let mut object = with_time_and_node(admin, json!(event));
    object["text"] = event.to_string().into();

    match event {
        MemberEvent::Unreachable { .. } => object["member"]["unreachable"] = true.into(),
        MemberEvent::Snapshot(view) => {
            object["view"]["members"] = members::members_json(admin, view).await.into();
            if let Some(period) = history_period {
                object["history"] = history::up_to_rev(admin.history.clone(), view.rev(), period).await;
            }
        }
        _ => {}
    }
    encode(event.kind(), &object)
}

/// The query of a stream of log lines.
#[derive(Deserialize)]
pub(super) struct LogQuery {
    /// The most verbose level to include. Defaults to `info`.
    #[serde(default)]
    level: Option<String>,
    /// Whether to keep streaming new lines.
    #[serde(default = "default_follow")]
    follow: bool,
}

fn default_follow() -> bool {
    true
}

/// Streams the buffered log lines followed by each new line.
pub(super) async fn logs(
    admin: Data<AdminState>,
    query: Query<LogQuery>,
    request: HttpRequest,
) -> RouteResult {
    let level = parse_level(query.level.as_deref().unwrap_or("info"))?;
    let Some(log) = admin.logs.get() else {
        return Err(Refused::conflict("the application does not expose its log; see Admin::with_logs"));
    };
    let permit = acquire_permit(&admin, &request)?;

    let (buffered_lines, reader) = log.follow(level);
    let buffered_chunks: Vec<_> = buffered_lines.iter().map(|line| format_line(&admin, line)).collect();
    let buffered_chunks = stream::iter(buffered_chunks);
    if !query.follow {
        return Ok(streaming_response(buffered_chunks));
    }

    let close_signal = close_signal(&admin, &request);
    let subscription = LogSubscription { admin, reader, _permit: permit };
    let new_chunks = stream::unfold(subscription, async |mut subscription| {
        let chunk = subscription.next_chunk().await?;
        Some((chunk, subscription))
    });
    let chunks = buffered_chunks.chain(new_chunks.take_until(close_signal));
    Ok(streaming_response(chunks))
}

fn parse_level(text: &str) -> Result<LevelFilter, Refused> {
    let level = text.trim().to_lowercase();
    level.parse().map_err(|_| {
        Refused::bad_request(format!(
            "{level:?} is not a log level; expected error, warn, info, debug or trace"
        ))
    })
}

/// The state of one client's stream of new log lines.
struct LogSubscription {
    admin: Data<AdminState>,
    reader: LogReader,
    /// Released when the stream ends or the client disconnects.
    _permit: OwnedSemaphorePermit,
}

impl LogSubscription {
    /// Returns the next line or keep-alive comment, or `None` if the node has stopped.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        if !self.admin.node.is_running() {
            return None;
        }

        let line = match timeout(KEEP_ALIVE_INTERVAL, self.reader.next()).await {
            Ok(Ok(line)) => line,
            Ok(Err(missed)) => {
                let text = format!("skipped {missed} lines because the client is too slow");
                LogLine { level: Level::WARN, text: text.into() }
            }
            Err(_elapsed) => return Some(Bytes::from_static(KEEP_ALIVE_COMMENT)),
        };
        Some(format_line(&self.admin, &line))
    }
}

fn format_line(admin: &AdminState, line: &LogLine) -> Bytes {
    let object = json!({ "level": line.level.to_string().to_lowercase(), "text": &*line.text });
    encode("log", &with_time_and_node(admin, object))
}

/// Encodes a server-sent event.
fn encode(kind: &str, data: &Value) -> Bytes {
    format!("event: {kind}\ndata: {data}\n\n").into()
}

/// Acquires a permit for a new event or log stream. Fails if too many streams are already open.
fn acquire_permit(admin: &AdminState, request: &HttpRequest) -> Result<OwnedSemaphorePermit, Refused> {
    let permits = &admin.stream_permits;
    let semaphore = if is_trusted(request) { &permits.trusted } else { &permits.untrusted };
    semaphore.clone().try_acquire_owned().map_err(|_| Refused::busy("event streams"))
}

/// Returns a future that completes when a stream must end, so that the application's server can stop.
///
/// On a dedicated admin server, the future never completes. That server runs longer, so that its streams also show
/// the node's leave.
fn close_signal(admin: &AdminState, request: &HttpRequest) -> impl Future<Output = ()> + use<> {
    match request.app_data::<DedicatedServer>() {
        Some(DedicatedServer) => Either::Left(pending()),
        None => Either::Right(close_stream(&admin.node)),
    }
}

fn streaming_response(chunks: impl Stream<Item = Bytes> + 'static) -> HttpResponse {
    HttpResponse::Ok()
        .content_type("text/event-stream")
        .insert_header(("cache-control", "no-store"))
        // Without this header, nginx and similar proxies buffer the events.
        .insert_header(("x-accel-buffering", "no"))
        .streaming(chunks.map(Ok::<_, Infallible>))
}
