//! A web service on plain tokio, with axum: sessions, a keyed actor, a shared set, a scheduled job and a graceful
//! shutdown. One replica needs no variables. This starts two:
//!
//! ```text
//! export MEMBERLIST_JOIN=127.0.0.1:7001,127.0.0.1:7002
//! MEMBERLIST_NAME=a MEMBERLIST_BIND=127.0.0.1:7001 HTTP_ADDR=127.0.0.1:8001 cargo run --example axum --features web
//! MEMBERLIST_NAME=b MEMBERLIST_BIND=127.0.0.1:7002 HTTP_ADDR=127.0.0.1:8002 cargo run --example axum --features web
//! curl -c target/cookies -X POST localhost:8001/login/ann; curl -b target/cookies localhost:8002/me
//! curl -X POST localhost:8001/carts/ann/tea; curl localhost:8002/carts/ann
//! curl -X PUT localhost:8001/words/blue; curl localhost:8002/words; curl localhost:8002/members
//! ```

use std::env;
use std::error::Error;
use std::fmt::Display;
use std::time::{Duration, SystemTimeError, UNIX_EPOCH};

use actix::{Actor, Context, Handler, Message, MessageResult};
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use actix_memberlist_services::session::tower_sessions_0_15::ClusterSessionLayer;
use axum::extract::{Path, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::map_response_with_state;
use axum::response::Response;
use axum::routing::{get, post, put};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tower_sessions::{Session, SessionManagerLayer};

/// Long enough for a request to wait until a crashed replica is declared dead and its keys have moved.
const ASK_TIMEOUT: Duration = Duration::from_secs(15);

const JOB_PERIOD: Duration = Duration::from_secs(10);
const CART_LIFETIME: Duration = Duration::from_secs(24 * 3600);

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

/// A request to a cart. The result is all of its items.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<String>")]
enum CartRequest {
    Add(String),
    List,
}

impl Handler<CartRequest> for Cart {
    type Result = MessageResult<CartRequest>;

    fn handle(&mut self, request: CartRequest, _: &mut Context<Self>) -> Self::Result {
        if let CartRequest::Add(item) = request {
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
    app.carts.at(&user).ask(&CartRequest::Add(item), ASK_TIMEOUT).await.map(Json).map_err(unavailable)
}

async fn list_items(State(app): State<App>, Path(user): Path<String>) -> HttpResult<Json<Vec<String>>> {
    app.carts.at(&user).ask(&CartRequest::List, ASK_TIMEOUT).await.map(Json).map_err(unavailable)
}

async fn add_word(State(app): State<App>, Path(word): Path<String>) -> HttpResult<StatusCode> {
    app.words.insert(word).map(|()| StatusCode::NO_CONTENT).map_err(unavailable)
}

async fn readiness(State(app): State<App>) -> StatusCode {
    if app.node.readiness().is_ready() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

/// Moves clients with keep-alive connections to other replicas before the server stops.
async fn drain_connection(State(shutdown): State<GracefulShutdown>, mut response: Response) -> Response {
    if shutdown.has_begun() {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Runs once in each period, on one of the replicas.
async fn report(run: Run) -> Result<(), SystemTimeError> {
    println!("job finished {}", run.scheduled_for().duration_since(UNIX_EPOCH)?.as_secs());
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let node = ClusterBuilder::from_env()?.start().await?;
    let shutdown = GracefulShutdown::on_signal(&node)?;

    let sessions = ClusterSessionStore::open(&node).await?;
    node.add_readiness_check(&sessions);
    let words = node.shared_set_with("words", MapOptions::new()).await?;
    node.add_readiness_check(&words);

    let services = Services::start(&node).await?;
    let carts = services.keyed_on_threads(1, |services| {
        services
            .keyed("cart", async |_user| Ok(Cart::default()))
            .handles::<CartRequest>()
            .keep_state()
            .keep_for(CART_LIFETIME)
    })?;
    node.add_readiness_check(&carts);
    services.schedule("report", Schedule::every(JOB_PERIOD)).start_on_thread(report).await?.detach();

    let router = Router::new()
        .route("/login/{user}", post(log_in))
        .route("/logout", post(log_out))
        .route("/me", get(current_user))
        // This example is served over plain HTTP. Behind HTTPS, keep the default, which is a secure cookie.
        .layer(SessionManagerLayer::new(sessions.clone()).with_secure(false))
        .layer(ClusterSessionLayer::new(&sessions))
        .route("/carts/{user}", get(list_items))
        .route("/carts/{user}/{item}", post(add_item))
        .route("/words", get(async |State(app): State<App>| Json(app.words.to_vec())))
        .route("/words/{word}", put(add_word))
        .route("/members", get(async |State(app): State<App>| Json(app.node.view())))
        .route("/readyz", get(readiness))
        .layer(map_response_with_state(shutdown.clone(), drain_connection))
        .with_state(App { node, carts, words });
    let listener = TcpListener::bind(env::var("HTTP_ADDR").as_deref().unwrap_or("127.0.0.1:8080")).await?;
    println!("serving http://{}", listener.local_addr()?);

    let server = axum::serve(listener, router).with_graceful_shutdown(shutdown.stop_serving());
    shutdown.run(server).await?;
    Ok(())
}
