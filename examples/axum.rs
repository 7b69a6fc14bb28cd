//! A web service on plain tokio, with axum: a shared set, a readiness probe and a graceful shutdown.
//!
//! ```text
//! export MEMBERLIST_JOIN=127.0.0.1:7001,127.0.0.1:7002
//! MEMBERLIST_NAME=a MEMBERLIST_BIND=127.0.0.1:7001 HTTP_ADDR=127.0.0.1:8001 cargo run --example axum --features web
//! MEMBERLIST_NAME=b MEMBERLIST_BIND=127.0.0.1:7002 HTTP_ADDR=127.0.0.1:8002 cargo run --example axum --features web
//! curl -X PUT localhost:8001/words/blue; curl localhost:8002/words; curl localhost:8002/members
//! ```

use std::env;
use std::error::Error;
use std::time::Duration;

use actix_memberlist::{Cluster, ClusterBuilder, GracefulShutdown, MapOptions, SharedSet};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, put};
use axum::{Json, Router};
use tokio::net::TcpListener;

#[derive(Clone)]
struct App {
    node: Cluster,
    words: SharedSet<String>,
}

async fn add_word(State(app): State<App>, Path(word): Path<String>) -> (StatusCode, String) {
    match app.words.insert(word) {
        Ok(()) => (StatusCode::NO_CONTENT, String::new()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}

async fn readiness(State(app): State<App>) -> StatusCode {
    if app.node.readiness().is_ready() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let node = ClusterBuilder::from_env()?.start().await?;
    let shutdown = GracefulShutdown::on_signal(&node)?.drain_delay(Duration::from_secs(1));
    let words = node.shared_set_with("words", MapOptions::new()).await?;
    node.add_readiness_check(&words);

    let router = Router::new()
        .route("/readyz", get(readiness))
        .route("/members", get(async |State(app): State<App>| Json(app.node.view())))
        .route("/words", get(async |State(app): State<App>| Json(app.words.to_vec())))
        .route("/words/{word}", put(add_word))
        .with_state(App { node, words });
    let listener = TcpListener::bind(env::var("HTTP_ADDR").as_deref().unwrap_or("127.0.0.1:8080")).await?;
    println!("serving http://{}", listener.local_addr()?);

    let server = axum::serve(listener, router).with_graceful_shutdown(shutdown.stop_serving());
    shutdown.run(server).await?;
    Ok(())
}
