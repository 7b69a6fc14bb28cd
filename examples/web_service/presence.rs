//! The list of online users. Each user holds a WebSocket, over which the service sends its announcements.

use std::collections::BTreeSet;
use std::time::Duration;

use actix::Message;
use actix_memberlist::prelude::*;
use actix_memberlist::{Receiver, channel};
use actix_memberlist_services::prelude::*;
use actix_web::error::{ErrorServiceUnavailable, ErrorUriTooLong};
use actix_web::web::{self, Data, Path, Payload};
use actix_web::{HttpRequest, HttpResponse, Result, get, post};
use actix_ws::{CloseCode, CloseReason, Closed, Message as Frame, MessageStream, Session};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, interval_at, sleep_until, timeout, timeout_at};

/// Proxies close idle connections. nginx does so after 60 s.
const PING_INTERVAL: Duration = Duration::from_secs(20);

/// A client that answers no ping for this long is dropped.
const PONG_TIMEOUT: Duration = Duration::from_secs(50);

/// A full socket never accepts the close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
// Binary instead of `json`, for the same reason as the messages in carts.rs.
#[peer_message(kind = "shop.Announcement/1")]
struct Announcement(String);

pub(crate) struct Lobby(Topic<Announcement>);

impl Lobby {
    pub(crate) fn new(services: &Services) -> Self {
        Self(services.topic("lobby"))
    }
}

#[get("/online/{user}")]
pub(crate) async fn connect(
    lobby: Data<Lobby>,
    shutdown: Data<GracefulShutdown>,
    user: Path<String>,
    request: HttpRequest,
    payload: Payload,
) -> Result<HttpResponse> {
    let (response, socket, frames) = actix_ws::handle(&request, payload)?;
    let (subscriber, announcements) = channel();
    let presence = lobby.0.subscribe_as(&user, subscriber).map_err(|error| match error {
        ServicesError::Text { .. } => ErrorUriTooLong(error),
        _ => ErrorServiceUnavailable(error),
    })?;

    let closing = shutdown.close_stream();
    #[expect(clippy::disallowed_methods, reason = "a panic closes only this socket")]
    actix::spawn(async move {
        let reason = tokio::select! {
            reason = keep_alive(socket.clone(), frames) => reason,
            _ = relay(socket.clone(), announcements) => None,
            // The code 1012 asks the client to reconnect, which it does to another replica.
            () = closing => Some(CloseCode::Restart.into()),
        };

        drop(presence);
        let _ = timeout(CLOSE_TIMEOUT, socket.close(reason)).await;
    });
    Ok(response)
}

/// Pings the client until it stops answering or closes the socket. Returns the client's reason for closing, or
/// `None` after a timeout or a socket error.
async fn keep_alive(mut socket: Session, mut frames: MessageStream) -> Option<CloseReason> {
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    let mut deadline = Instant::now() + PONG_TIMEOUT;
    loop {
        // A write to a full socket waits, so the deadline applies to writes too.
        tokio::select! {
            () = sleep_until(deadline) => return None,
            _ = pings.tick() => timeout_at(deadline, socket.ping(b"")).await.ok()?.ok()?,
            frame = frames.recv() => match frame?.ok()? {
                Frame::Pong(_) => deadline = Instant::now() + PONG_TIMEOUT,
                Frame::Ping(bytes) => timeout_at(deadline, socket.pong(&bytes)).await.ok()?.ok()?,
                Frame::Close(reason) => return reason,
                // Handle the client's own messages here.
                _ => {}
            },
        }
    }
}

/// Forwards the announcements to the client.
async fn relay(
    mut socket: Session,
    mut announcements: Receiver<TopicEvent<Announcement>>,
) -> Result<(), Closed> {
    while let Some((event, _)) = announcements.recv().await {
        match event {
            TopicEvent::Message(message) => socket.text(message.msg.0.as_str()).await?,
            TopicEvent::Missed(_) => socket.text("some announcements may be missing").await?,
        }
    }
    Ok(())
}

/// A user with two connections has two entries, so this returns a set.
#[get("/online")]
pub(crate) async fn list(lobby: Data<Lobby>) -> web::Json<BTreeSet<String>> {
    web::Json(lobby.0.presence().iter().map(|entry| entry.label().to_owned()).collect())
}

#[post("/announcements")]
pub(crate) async fn announce(lobby: Data<Lobby>, text: String) -> Result<HttpResponse> {
    // A socket that misses the announcement gets `TopicEvent::Missed`, so the report is not needed.
    drop(lobby.0.publish(&Announcement(text)).map_err(ErrorServiceUnavailable)?);
    Ok(HttpResponse::Accepted().finish())
}
