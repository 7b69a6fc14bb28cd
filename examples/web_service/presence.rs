//! The list of online users. Each user holds a WebSocket, over which the service sends its announcements.

use std::collections::BTreeSet;

use actix::Message;
use actix_memberlist::prelude::*;
use actix_memberlist::{Receiver, channel};
use actix_memberlist_services::prelude::*;
use actix_web::error::{ErrorServiceUnavailable, ErrorUriTooLong};
use actix_web::web::{self, Data, Path, Payload};
use actix_web::{HttpRequest, HttpResponse, Result, get, post};
use actix_ws::{CloseCode, CloseReason, MessageStream, Session};
use serde::{Deserialize, Serialize};

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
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
    let (response, mut socket, frames) = actix_ws::handle(&request, payload)?;
    let (subscriber, announcements) = channel();
    let presence = lobby.0.subscribe_as(&user, subscriber).map_err(|error| match error {
        ServicesError::Text { .. } => ErrorUriTooLong(error),
        _ => ErrorServiceUnavailable(error),
    })?;
    let closing = shutdown.close_stream();
    #[expect(clippy::disallowed_methods, reason = "a panic closes only this socket")]
    actix::spawn(async move {
        let reason = tokio::select! {
            reason = relay(&mut socket, frames, announcements) => reason,
            // The code 1012 asks the client to reconnect, which it does to another replica.
            () = closing => Some(CloseCode::Restart.into()),
        };
        drop(presence);
        let _ = socket.close(reason).await;
    });
    Ok(response)
}

/// Sends announcements until the client closes the socket. Returns the client's reason.
async fn relay(
    socket: &mut Session,
    mut frames: MessageStream,
    mut announcements: Receiver<TopicEvent<Announcement>>,
) -> Option<CloseReason> {
    loop {
        tokio::select! {
            frame = frames.recv() => match frame?.ok()? {
                actix_ws::Message::Ping(bytes) => socket.pong(&bytes).await.ok()?,
                actix_ws::Message::Close(reason) => return reason,
                _ => {}
            },
            event = announcements.recv() => match event?.0 {
                TopicEvent::Message(message) => socket.text(message.msg.0.as_str()).await.ok()?,
                TopicEvent::Missed(_) => socket.text("some announcements may be missing").await.ok()?,
            },
        }
    }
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
