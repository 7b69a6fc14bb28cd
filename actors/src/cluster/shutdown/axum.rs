//! Serves an axum router for the whole life of a replica.

use std::convert::Infallible;
use std::net::SocketAddr;

use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use axum::{Router, ServiceExt};
use tokio::net::TcpListener;
use tower::{Service, service_fn};

use super::listener::HttpListener;
use super::{GracefulShutdown, ShutdownError, has_begun};
use crate::cluster::Cluster;
use crate::cluster::probes::{self, ProbeResponse};
use crate::public_types::leave_report::LeaveReport;

impl GracefulShutdown {
    /// Serves a router of axum 0.8 until the shutdown, and then performs all of its steps, as [`run`](Self::run) does.
    ///
    /// - `/livez` and `/readyz` are answered in front of the router, so its layers do not apply to them. `/readyz`
    ///   passes while the replica is [ready](Cluster::readiness).
    /// - Once the shutdown has begun, responses close their connections, so that clients move to other replicas.
    /// - Handlers and layers get the client's address as `ConnectInfo<SocketAddr>`.
    ///
    /// ```no_run
    /// use actix_memberlist::prelude::*;
    /// use axum::Router;
    /// use axum::routing::get;
    ///
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = ClusterBuilder::from_env()?.start().await?;
    /// let shutdown = GracefulShutdown::on_signal(&node)?;
    /// let router = Router::new().route("/", get("hello"));
    /// shutdown.serve_axum("0.0.0.0:8080", router).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`ShutdownError::Server`] if the address cannot be bound.
    /// - The other errors of [`run`](Self::run).
    pub async fn serve_axum(
        &self,
        listener: impl Into<HttpListener>,
        router: Router,
    ) -> Result<LeaveReport, ShutdownError> {
        let listener = self.open_listener(listener.into(), TcpListener::from_std).await?;

        // Without `with_state`, axum would turn a handler into a service for each request.
        let router: Router = router.with_state(());
        let cluster = self.cluster.clone();
        let service_router = router.clone();
        let service = service_fn(move |request| respond(cluster.clone(), service_router.clone(), request));

        let server = axum::serve(listener, service.into_make_service_with_connect_info::<SocketAddr>())
            .with_graceful_shutdown(self.stop_serving());
        let report = self.run(server).await;

        // The router outlives the leave, because it may own the handle of a singleton. Dropping that handle would cancel
        // the singleton before the leave could wait for it.
        drop(router);
        report
    }
}

async fn respond(cluster: Cluster, mut router: Router, request: Request) -> Result<Response, Infallible> {
    // HTTP/2 forbids the `Connection` header. Its clients get a GOAWAY frame when the server stops.
    let is_http1 = request.version() <= Version::HTTP_11;
    let mut response = match probes::respond(&cluster, request.uri().path()) {
        Some(ProbeResponse { passes: true, body }) => body.into_response(),
        Some(ProbeResponse { passes: false, body }) => {
            (StatusCode::SERVICE_UNAVAILABLE, body).into_response()
        }
        // A router is always ready, so `poll_ready` is unnecessary.
        None => router.call(request).await?,
    };

    let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    if has_begun(&cluster) && is_http1 && !is_upgrade {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}
