//! A build farm. Each replica accepts builds over HTTP, and works on the builds of all replicas.
//!
//! ```text
//! MEMBERLIST_NAME=a MEMBERLIST_BIND=127.0.0.1:7001 HTTP_ADDR=127.0.0.1:8001 cargo run --example farm --features web
//! MEMBERLIST_JOIN=127.0.0.1:7001 \
//! MEMBERLIST_NAME=b MEMBERLIST_BIND=127.0.0.1:7002 HTTP_ADDR=127.0.0.1:8002 cargo run --example farm --features web
//!
//! curl -N -X POST 'localhost:8001/build?id=1&platform=linux&steps=100&size=1000'
//! curl -X DELETE localhost:8002/build/1
//! ```
//!
//! The platforms are `linux` and `arm`. A build streams its progress to the client through an `Address`, and stops
//! when that address ends. If its worker dies, the build starts again on another replica.

mod dispatcher;
mod workers;

use std::convert::Infallible;
use std::error::Error;

use actix::prelude::*;
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use actix_web::web::{self, Bytes, Data};
use actix_web::{App, HttpResponse};
use futures_util::{StreamExt, stream};
use tokio::sync::{mpsc, oneshot};

use crate::dispatcher::{Cancel, Dispatcher, Submit};
use crate::workers::Spec;

#[actix::main]
async fn main() -> Result<(), Box<dyn Error>> {
    common::logs("info");
    let http_addr = std::env::var("HTTP_ADDR").unwrap_or_else(|_| "127.0.0.1:8080".into());
    let node = ClusterBuilder::from_env()?.start().await?;
    let shutdown = GracefulShutdown::on_signal(&node)?;
    let services = Services::start(&node).await?;

    workers::start(&node, &services)?;
    let dispatcher = Dispatcher::new(node.clone(), services).start();
    node.serve::<Cancel>(dispatcher.clone().recipient())?.detach();

    let app = move || {
        App::new()
            .app_data(Data::new(dispatcher.clone()))
            .app_data(Data::new(node.clone()))
            .route("/build", web::post().to(build))
            .route("/build/{id}", web::delete().to(cancel))
    };
    shutdown.serve_actix(http_addr, app).await?;
    Ok(())
}

async fn build(spec: web::Query<Spec>, dispatcher: Data<Addr<Dispatcher>>) -> HttpResponse {
    // The channel is bounded, so a client that reads slowly slows its build down.
    let (client, mut lines) = mpsc::channel(16);
    let (last_line, outcome) = oneshot::channel();
    dispatcher.do_send(Submit { spec: spec.into_inner(), client, last_line });

    let outcome = stream::once(async { outcome.await.unwrap_or_else(|_| "failed: no dispatcher".into()) });
    let lines = stream::poll_fn(move |cx| lines.poll_recv(cx)).chain(outcome);
    HttpResponse::Ok().streaming(lines.map(|line| Ok::<_, Infallible>(Bytes::from(line + "\n"))))
}

/// Notifies every dispatcher, because another replica may have accepted the build.
async fn cancel(id: web::Path<u64>, node: Data<Cluster>) -> HttpResponse {
    for peer in node.peers().into_iter().chain([node.loopback()]) {
        // The node logs a message that it cannot deliver to a member.
        let _ = peer.send(&Cancel(*id));
    }
    HttpResponse::Accepted().finish()
}
