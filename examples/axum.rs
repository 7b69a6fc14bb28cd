//! A web service on plain tokio, with axum: without an actix system, and without actors of its own.
//!
//! ```text
//! NAME=a BIND=127.0.0.1:7001 HTTP=127.0.0.1:8001 cargo run --example axum --features web
//! NAME=b BIND=127.0.0.1:7002 HTTP=127.0.0.1:8002 SEEDS=127.0.0.1:7001 cargo run --example axum --features web
//! curl -X PUT localhost:8001/words/blue; curl localhost:8002/words; curl localhost:8002/members
//! ```

#![allow(clippy::disallowed_methods, reason = "tasks of the program, which has no supervisor")]

use std::{collections::BTreeSet, env, time::Duration};

use actix_memberlist::{Cluster, Replay, Shared, SharedValue};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, put};
use axum::{Json, Router};
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::oneshot;

/// All words that were added on any node.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Words(BTreeSet<String>);

impl SharedValue for Words {
    const KEY: &'static str = "words/1";

    fn merge(&mut self, other: Self) {
        self.0.extend(other.0);
    }
}

async fn say(
    State(words): State<Shared<Words>>,
    Path(word): Path<String>,
) -> Result<StatusCode, (StatusCode, String)> {
    let said = words.merge(Words(BTreeSet::from([word])));
    said.map(|()| StatusCode::NO_CONTENT)
        .map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let var = |name| env::var(name).map_err(|error| format!("{name}: {error}"));
    let words = Shared::<Words>::default();
    let node = Cluster::builder(var("NAME")?)
        .bind_addr(var("BIND")?)
        .seeds(env::var("SEEDS").unwrap_or_default())
        .share_value(&words)
        .start()
        .await?;
    let mut events = Box::pin(node.events(Replay::None));
    let log = async move {
        while let Some(event) = events.next().await {
            println!("{event}");
        }
    };

    let members = node.clone();
    let app = Router::new()
        .route("/members", get(async move || Json(members.view())))
        .route("/words", get(async |State(words): State<Shared<Words>>| Json(words.read(Words::clone))))
        .route("/words/{word}", put(say))
        .with_state(words);
    let listener = TcpListener::bind(var("HTTP")?).await?;
    let (view, http) = (node.view(), listener.local_addr()?);
    println!("{} at {} serves http://{http}", view.local().name(), view.local().addr);
    let (stop, stopped) = oneshot::channel::<()>();
    let server = axum::serve(listener, app).with_graceful_shutdown(async { drop(stopped.await) });
    tokio::spawn(log);
    let server = tokio::spawn(server.into_future());
    // On SIGTERM the server ends first, and then the node leaves the cluster.
    let stop_serving = async move || {
        drop(stop);
        server.await
    };
    node.shutdown_on_signal(Duration::from_secs(10), stop_serving).await?;
    Ok(())
}
