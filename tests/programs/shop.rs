//! One replica of a web service with sessions, a persisted map and a persisted scheduled job.
//!
//! ```text
//! shop --name NAME --bind ADDR --config FILE --data-dir DIR [--join SEED] [--tcp-only true]
//! ```
//!
//! The replica prints one JSON line for each event, and leaves on SIGTERM.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use actix_memberlist::{Cluster, GracefulShutdown, Key, MapOptions, SharedMap};
use actix_memberlist_services::rate_limit::RateLimiter;
use actix_memberlist_services::session::{ClusterSessionMiddleware, ClusterSessionStore, SessionOptions};
use actix_memberlist_services::{Run, Schedule, Services};
use actix_session::Session;
use actix_session::storage::{SessionKey, SessionStore};
use actix_web::App;
use actix_web::cookie::time::Duration as Ttl;
use actix_web::error::{ErrorInternalServerError, ErrorUnauthorized};
use actix_web::web::{self, Data, Json, Path};
use serde_json::{Value, json};

use crate::{option, settings};

const KEY: [u8; 32] = [7; 32];

/// Timeout for a flush and for the shutdown, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(50);

/// Enough occurrences that a slow restart skips none.
const CATCH_UP: u32 = 300;

type Flags = SharedMap<String, String>;

async fn log_in(session: Session, user: Path<String>) -> actix_web::Result<&'static str> {
    session.renew();
    session.insert("user", user.into_inner())?;
    Ok("")
}

async fn current_user(session: Session) -> actix_web::Result<String> {
    session.get("user")?.ok_or_else(|| ErrorUnauthorized("not logged in"))
}

async fn log_out(session: Session) -> &'static str {
    session.purge();
    ""
}

/// Calls the store directly, as the middleware does for a request that began before a logout. The body is the
/// session key. Returns the key, or for `load` the state.
async fn call_store(
    store: Data<ClusterSessionStore>,
    method: Path<String>,
    key: String,
) -> Result<String, Box<dyn Error>> {
    let state = |step: &str| serde_json::Map::from_iter([("step".to_owned(), step.into())]);
    let parsed = SessionKey::try_from(key.clone())?;
    match method.as_str() {
        "save" => return Ok(store.save(state("saved"), &Ttl::HOUR).await?.into()),
        "load" => return Ok(json!(store.load(&parsed).await?).to_string()),
        "update" => drop(store.update(parsed, state("updated"), &Ttl::HOUR).await?),
        "shorten" => store.update_ttl(&parsed, &Ttl::MINUTE).await?,
        "end" => return Ok(store.end_where("user", &key).await?.to_string()),
        "end-all" => return Ok(store.end_all().await?.to_string()),
        "delete" => store.delete(&parsed).await?,
        other => return Err(format!("the store has no method {other}").into()),
    }
    Ok(key)
}

/// Sets a flag, or removes it if the value is empty.
async fn set_flag(flags: Data<Flags>, name: Path<String>, value: String) -> actix_web::Result<&'static str> {
    if value.is_empty() {
        flags.remove(name.as_str()).map_err(ErrorInternalServerError)?;
    } else {
        flags.insert(name.into_inner(), value).map_err(ErrorInternalServerError)?;
    }
    let report = flags.flush(TIMEOUT).await;
    if report.is_complete() { Ok("") } else { Err(ErrorInternalServerError(format!("{report:?}"))) }
}

/// Counts a request against the limit of a user. Returns whether the request is allowed.
async fn check_limit(limiter: Data<RateLimiter>, user: Path<String>) -> String {
    limiter.check(user.as_str()).await.is_allowed.to_string()
}

/// Resets the limit of a user. Returns the error, or an empty text.
async fn reset_limit(limiter: Data<RateLimiter>, user: Path<String>) -> String {
    limiter.reset(user.as_str()).await.err().map(|error| error.to_string()).unwrap_or_default()
}

/// Pauses or resumes the job. Returns whether the job is paused afterwards.
async fn steer_job(services: Data<Services>, command: Path<String>) -> Result<String, Box<dyn Error>> {
    let job = match command.as_str() {
        "pause" => services.pause_job("report", None).await?,
        _ => services.resume_job("report").await?,
    };
    Ok(job.is_paused.to_string())
}

async fn status(node: Data<Cluster>, flags: Data<Flags>) -> Json<Value> {
    Json(json!({
        "is_ready": node.readiness().is_ready(),
        "alive": node.view().alive().count(),
        "expected_back": Vec::from_iter(node.expected_back().iter().map(|member| member.name())),
        "udp_bytes": node.metrics().bytes_sent,
        "undecodable": node.metrics().dropped["undecodable"],
        "flags": BTreeMap::from_iter(flags.to_vec()),
    }))
}

async fn report(run: Run) {
    let seconds =
        |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    let due = seconds(run.scheduled_for());
    let previous = run.previous_success().map(seconds);
    println!("{}", json!({ "event": "run", "due": due, "previous": previous }));
}

#[actix::main]
pub async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();
    let dir = PathBuf::from(option("--data-dir").ok_or("--data-dir is missing")?);
    std::fs::create_dir_all(&dir)?;
    let node = Cluster::builder(option("--name").ok_or("--name is missing")?)
        .config(settings()?)
        .label("shop")
        .key(Key::from_bytes(&KEY)?)
        .bind_addr(option("--bind").ok_or("--bind is missing")?)
        .seeds(option("--join").unwrap_or_default())
        .tcp_only(option("--tcp-only").is_some_and(|value| value == "true"))
        .rejoin_file(dir.join("members"))
        .start()
        .await?;
    let shutdown = GracefulShutdown::on_signal(&node)?.drain_delay(Duration::ZERO).deadline(TIMEOUT);
    // A restarted replica may wait for a peer below, and the test needs this address to start that peer.
    println!("{}", json!({ "event": "started", "addr": node.view().local().addr }));

    let sessions = ClusterSessionStore::open_with(&node, SessionOptions::new().persist(&dir)).await?;
    let options = MapOptions::new().ttl(Duration::from_secs(24 * 3600)).persist(dir.join("flags"));
    let flags: Flags = node.shared_map_with("flags", options).await?;
    node.add_readiness_check(&sessions);
    node.add_readiness_check(&flags);
    let services = Services::start(&node).await?;
    let job = services.schedule("report", Schedule::every(Duration::from_secs(1))).catch_up(CATCH_UP);
    job.progress_file(dir.join("report")).start(report).await?.detach();
    // The period is so long that no allowance returns during a test.
    let limiter = services.rate_limiter("api", 6, Duration::from_secs(24 * 3600)).timeout(TIMEOUT).start()?;

    let cluster = Data::new(node.clone());
    let flags = Data::new(flags);
    let server = shutdown.actix_server(move || {
        let middleware =
            ClusterSessionMiddleware::new(&sessions).configure(|builder| builder.cookie_secure(false));
        App::new()
            .wrap(middleware)
            .app_data(Data::new(limiter.clone()))
            .app_data(Data::new(services.clone()))
            .route("/limit/{user}", web::post().to(check_limit))
            .route("/job/{command}", web::post().to(steer_job))
            .route("/limit/{user}/reset", web::post().to(reset_limit))
            .app_data(cluster.clone())
            .app_data(flags.clone())
            .app_data(Data::new(sessions.clone()))
            .route("/login/{user}", web::post().to(log_in))
            .route("/me", web::get().to(current_user))
            .route("/logout", web::post().to(log_out))
            .route("/store/{method}", web::post().to(call_store))
            .route("/flags/{name}", web::put().to(set_flag))
            .route("/status", web::get().to(status))
    });
    let server = server.workers(1).bind("127.0.0.1:0")?;
    println!("{}", json!({ "event": "serving", "addr": server.addrs()[0] }));
    shutdown.serve_actix_servers([server.run()]).await?;
    println!("{}", json!({ "event": "stopped" }));
    Ok(())
}
