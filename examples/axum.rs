//! A web service on plain tokio, with axum: sessions, a rate limit, a keyed actor, a shared set, a scheduled job and a
//! graceful shutdown. One replica needs no variables. This starts two:
//!
//! ```text
//! export MEMBERLIST_JOIN=127.0.0.1:7001,127.0.0.1:7002
//! MEMBERLIST_NAME=a MEMBERLIST_BIND=127.0.0.1:7001 HTTP_ADDR=127.0.0.1:8001 cargo run --example axum --features axum
//! MEMBERLIST_NAME=b MEMBERLIST_BIND=127.0.0.1:7002 HTTP_ADDR=127.0.0.1:8002 cargo run --example axum --features axum
//! curl -c target/cookies -X POST localhost:8001/login/ann; curl -b target/cookies localhost:8002/me
//! curl -X POST localhost:8001/carts/ann/tea; curl localhost:8002/carts/ann
//! curl -X PUT localhost:8001/words/blue; curl localhost:8002/words; curl localhost:8002/members
//! ```

#[cfg(test)]
#[cfg(feature = "axum-tests")]
#[path = "axum/tests.rs"]
mod tests;

use std::env;
use std::error::Error;
use std::fmt::Display;
use std::time::{Duration, SystemTimeError, UNIX_EPOCH};

use actix::{Actor, Context, Handler, Message, MessageResult};
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post, put};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use tower_sessions::Session;

/// Long enough for a request to wait until a crashed replica is declared dead and its keys have moved.
const ASK_TIMEOUT: Duration = Duration::from_secs(15);

/// The limit for each client address, summed over all replicas.
const REQUESTS_PER_SECOND: u32 = 500;

const JOB_PERIOD: Duration = Duration::from_secs(10);

type HttpResult<T> = Result<T, (StatusCode, String)>;

#[derive(Clone)]
struct App {
    node: Cluster,
    carts: Keyed,
    words: SharedSet<String>,
}

/// The keyed actor of one user.
#[derive(Default, Serialize, Deserialize)]
struct Cart {
    items: Vec<String>,
}

impl Actor for Cart {
    type Context = Context<Self>;
}

/// A request to a cart. The result is all of its items. With `json`, a later release can add fields.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<String>")]
#[peer_message(json)]
enum CartRequest {
    Add { item: String },
    List,
}

impl Handler<CartRequest> for Cart {
    type Result = MessageResult<CartRequest>;

    fn handle(&mut self, request: CartRequest, _: &mut Context<Self>) -> Self::Result {
        if let CartRequest::Add { item } = request {
            self.items.push(item);
        }
        MessageResult(self.items.clone())
    }
}

fn unavailable(error: impl Display) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

/// A real service checks a password here.
async fn log_in(session: Session, Path(user): Path<String>) -> HttpResult<()> {
    // A new session key prevents session fixation.
    session.cycle_id().await.map_err(unavailable)?;
    session.insert("user", user).await.map_err(unavailable)
}

async fn log_out(session: Session) -> HttpResult<()> {
    session.flush().await.map_err(unavailable)
}

async fn current_user(session: Session) -> HttpResult<String> {
    let user = session.get("user").await.map_err(unavailable)?;
    user.ok_or_else(|| (StatusCode::UNAUTHORIZED, "not logged in".to_owned()))
}

async fn add_item(
    State(app): State<App>,
    Path((user, item)): Path<(String, String)>,
) -> HttpResult<Json<Vec<String>>> {
    app.carts.at(&user).ask(&CartRequest::Add { item }, ASK_TIMEOUT).await.map(Json).map_err(unavailable)
}

async fn list_items(State(app): State<App>, Path(user): Path<String>) -> HttpResult<Json<Vec<String>>> {
    app.carts.at(&user).ask(&CartRequest::List, ASK_TIMEOUT).await.map(Json).map_err(unavailable)
}

async fn add_word(State(app): State<App>, Path(word): Path<String>) -> HttpResult<StatusCode> {
    app.words.insert(word).map(|()| StatusCode::NO_CONTENT).map_err(unavailable)
}

/// Runs once in each period, on one of the replicas.
async fn report(run: Run) -> Result<(), SystemTimeError> {
    println!("job finished {}", run.scheduled_for().duration_since(UNIX_EPOCH)?.as_secs());
    Ok(())
}

/// Starts the application on a node. Both `main` and the tests call this function.
async fn start(node: &Cluster) -> Result<Router, Box<dyn Error>> {
    let sessions = ClusterSessionStore::open(node).await?;
    let words = node.shared_set_with("words", MapOptions::new()).await?;

    let services = Services::start(node).await?;
    let limiter = services.rate_limiter("api", REQUESTS_PER_SECOND, Duration::from_secs(1)).start()?;
    let carts = services.keyed_on_threads(1, |services| {
        services.keyed("cart", async |_user| Ok(Cart::default())).handles::<CartRequest>().keep_state()
    })?;
    services.schedule("report", Schedule::every(JOB_PERIOD)).start_on_thread(report).await?.detach();

    // Each layer applies to the routes above it.
    let router = Router::new()
        .route("/login/{user}", post(log_in))
        .route("/logout", post(log_out))
        .route("/me", get(current_user))
        // This example is served over plain HTTP. Behind HTTPS, keep the default, which is a secure cookie.
        .layer(sessions.layer().with_secure(false))
        .route("/carts/{user}", get(list_items))
        .route("/carts/{user}/{item}", post(add_item))
        // Behind a proxy, use `ClientAddress::behind`, or all clients share one limit.
        .layer(limiter.layer_by_address(ClientAddress::direct()))
        .route("/words", get(async |State(app): State<App>| Json(app.words.to_vec())))
        .route("/words/{word}", put(add_word))
        .route("/members", get(async |State(app): State<App>| Json(app.node.view())));
    Ok(router.with_state(App { node: node.clone(), carts, words }))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let addr = env::var("HTTP_ADDR").unwrap_or_else(|_| "127.0.0.1:8080".to_owned());

    let node = ClusterBuilder::from_env()?.start().await?;
    let shutdown = GracefulShutdown::on_signal(&node)?;
    let router = shutdown.startup(start(&node)).await?;
    shutdown.serve_axum(addr, router).await?;
    Ok(())
}
