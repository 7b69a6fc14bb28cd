//! A rate limit that is exact across replicas, because one keyed actor counts all requests of a user.

use std::time::{Duration, SystemTime};

use actix::{Actor, Context, Handler, Message};
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use actix_web::web::{Data, Path};
use actix_web::{HttpResponse, Result, get};
use serde::{Deserialize, Serialize};

use crate::shop::{ASK_TIMEOUT, http_error};

const LIMIT: u32 = 100;
const WINDOW: Duration = Duration::from_secs(60);

/// Counts a request. The result is true if the request is within the limit.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "bool")]
#[peer_message(kind = "shop.CountRequest/1")]
struct CountRequest {
    at: SystemTime,
}

/// The actor of one user, and also the state that moves with it.
#[derive(Clone, Default, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "shop.Window/1")]
struct Window {
    ends: Option<SystemTime>,
    requests: u32,
}

impl Actor for Window {
    type Context = Context<Self>;
}

impl Handler<CountRequest> for Window {
    type Result = bool;

    fn handle(&mut self, request: CountRequest, _: &mut Context<Self>) -> bool {
        if self.ends.is_none_or(|ends| ends <= request.at) {
            *self = Window { ends: Some(request.at + WINDOW), requests: 0 };
        }
        self.requests = self.requests.saturating_add(1);
        self.requests <= LIMIT
    }
}

pub(crate) struct RateLimit {
    node: Cluster,
    windows: Keyed,
}

impl RateLimit {
    pub(crate) fn start(node: &Cluster, services: &Services) -> Result<Self, ServicesError> {
        let windows = services
            .keyed("rate-limit", async |_user| Ok(Window::default()))
            .handles::<CountRequest>()
            .idle(WINDOW * 2)
            .hand_over(|window| Json(window.clone()), |window, Json(saved)| *window = saved)
            .start()?;
        node.add_readiness_check(&windows);
        Ok(Self { node: node.clone(), windows })
    }
}

#[get("/limited/{user}")]
pub(crate) async fn limited(limit: Data<RateLimit>, user: Path<String>) -> Result<HttpResponse> {
    // Unlike `SystemTime::now`, the node's clock follows virtual time in tests.
    let request = CountRequest { at: limit.node.now() };
    let is_allowed = limit.windows.at(&user).ask(&request, ASK_TIMEOUT).await.map_err(http_error)?;
    let mut response = if is_allowed { HttpResponse::Ok() } else { HttpResponse::TooManyRequests() };
    Ok(response.finish())
}
