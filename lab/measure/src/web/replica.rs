//! One replica of the web service, with its state in this library, in Redis or nowhere.

use std::env;
use std::net::TcpListener;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix_memberlist::Cluster;
use actix_memberlist_services::Services;
use actix_memberlist_services::rate_limit::RateLimiter;
use actix_memberlist_services::session::{ClusterSessionMiddleware, ClusterSessionStore};
use actix_session::storage::{RedisSessionStore, SessionStore};
use actix_session::{Session, SessionMiddleware};
use actix_web::cookie::Key;
use actix_web::dev::Server;
use actix_web::error::{ErrorServiceUnavailable, ErrorTooManyRequests, ErrorUnauthorized};
use actix_web::web::{self, Data, Json, Path};
use actix_web::{App, HttpServer};
use redis::aio::ConnectionManager;
use tokio::io::AsyncReadExt;

use super::no_store::{NoStore, USER};
use crate::Error;

/// The environment variables of a replica. With `REDIS_PORT`, the replica uses Redis. With `NO_STORE`, it stores
/// nothing.
pub(super) const NAME: &str = "MEASURE_NAME";
pub(super) const SEED: &str = "MEASURE_SEED";
pub(super) const REDIS_PORT: &str = "MEASURE_REDIS_PORT";
pub(super) const NO_STORE: &str = "MEASURE_NO_STORE";

/// No key reaches this limit, because a refusal would be cheaper than a counted request.
const LIMIT: u32 = 1_000_000;

/// The numbers of requests since the last call of the route `/served`.
static READS: AtomicU64 = AtomicU64::new(0);
static CHANGES: AtomicU64 = AtomicU64::new(0);
static LOGINS: AtomicU64 = AtomicU64::new(0);

/// Prints the addresses of the HTTP server and of the node, and serves until standard input is closed.
pub(super) async fn run() -> Result<(), Error> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let http_addr = listener.local_addr()?;
    let (server, node_addr) = match env::var(REDIS_PORT) {
        Ok(port) => (with_redis(listener, &port).await?, "none".to_owned()),
        Err(_) if env::var_os(NO_STORE).is_some() => (without_store(listener)?, "none".to_owned()),
        Err(_) => with_cluster(listener).await?,
    };
    println!("{http_addr} {node_addr}");
    let (mut input, mut byte) = (tokio::io::stdin(), [0]);
    tokio::select! {
        result = server => Ok(result?),
        _ = input.read(&mut byte) => Ok(()),
    }
}

async fn with_cluster(listener: TcpListener) -> Result<(Server, String), Error> {
    let node =
        Cluster::builder(env::var(NAME)?).bind_addr("127.0.0.1:0").seeds(env::var(SEED)?).start().await?;
    let store = ClusterSessionStore::open(&node).await?;
    let limiter =
        Services::start(&node).await?.rate_limiter("users", LIMIT, Duration::from_secs(3600)).start()?;
    let limit = async |limiter: Data<RateLimiter>, user: Path<String>| {
        let decision = limiter.check(&user).await;
        decision
            .is_allowed
            .then(|| decision.remaining.to_string())
            .ok_or_else(|| ErrorTooManyRequests("refused"))
    };
    let fallback_percent = async |node: Data<Cluster>| {
        let limiter = node.metrics().rate_limits.remove("users").unwrap_or_default();
        (100.0 * limiter.fallbacks as f64 / limiter.allowed.max(1) as f64).to_string()
    };
    let node_addr = node.view().local().addr.to_string();
    let app = move || {
        App::new()
            .app_data(Data::new(limiter.clone()))
            .app_data(Data::new(node.clone()))
            .wrap(ClusterSessionMiddleware::new(&store).configure(|builder| builder.cookie_secure(false)))
            .configure(session_routes)
            .route("/limit/{user}", web::get().to(limit))
            .route("/fallback-percent", web::get().to(fallback_percent))
    };
    Ok((HttpServer::new(app).workers(1).listen(listener)?.run(), node_addr))
}

async fn with_redis(listener: TcpListener, port: &str) -> Result<Server, Error> {
    let url = format!("redis://127.0.0.1:{port}");
    let store = RedisSessionStore::new(&url).await?;
    let connection = Data::new(ConnectionManager::new(redis::Client::open(url)?).await?);
    let count = async |connection: Data<ConnectionManager>, user: Path<String>| {
        let count =
            redis::cmd("INCR").arg(&*user).query_async::<u64>(&mut connection.get_ref().clone()).await;
        count.map(|count| count.to_string()).map_err(ErrorServiceUnavailable)
    };
    let app = move || {
        App::new()
            .app_data(connection.clone())
            .wrap(plain_middleware(store.clone()))
            .configure(session_routes)
            .route("/limit/{user}", web::get().to(count))
    };
    Ok(HttpServer::new(app).workers(1).listen(listener)?.run())
}

fn without_store(listener: TcpListener) -> Result<Server, Error> {
    let app = || App::new().wrap(plain_middleware(NoStore)).configure(session_routes);
    Ok(HttpServer::new(app).workers(1).listen(listener)?.run())
}

fn plain_middleware<S: SessionStore>(store: S) -> SessionMiddleware<S> {
    SessionMiddleware::builder(store, Key::from(&[7; 64])).cookie_secure(false).build()
}

fn session_routes(routes: &mut web::ServiceConfig) {
    let served = async || Json([&READS, &CHANGES, &LOGINS].map(|count| count.swap(0, Relaxed)));
    routes
        .route("/login", web::get().to(log_in))
        .route("/read", web::get().to(read_session))
        .route("/write", web::get().to(write_session))
        .route("/visits", web::get().to(async |session: Session| visits(&session).map(Json)))
        .route("/served", web::get().to(served));
}

async fn log_in(session: Session) -> actix_web::Result<&'static str> {
    LOGINS.fetch_add(1, Relaxed);
    session.insert("user", USER)?;
    Ok("ok")
}

async fn read_session(session: Session) -> actix_web::Result<String> {
    READS.fetch_add(1, Relaxed);
    user(&session)
}

async fn write_session(session: Session) -> actix_web::Result<String> {
    CHANGES.fetch_add(1, Relaxed);
    session.insert("visits", visits(&session)? + 1)?;
    user(&session)
}

fn user(session: &Session) -> actix_web::Result<String> {
    session.get("user")?.ok_or_else(|| ErrorUnauthorized("not logged in"))
}

fn visits(session: &Session) -> actix_web::Result<u64> {
    Ok(session.get("visits")?.unwrap_or(0))
}
