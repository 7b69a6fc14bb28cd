//! Client addresses in axum.

use std::net::SocketAddr;

use axum::extract::connect_info::MockConnectInfo;
use axum::extract::{ConnectInfo, Request};
use http::request::Parts;
use http::{Extensions, HeaderMap, HeaderValue};

use super::client_address::ClientAddress;
use super::limiter::RateLimiter;
use super::tower::RateLimitLayer;

impl RateLimiter {
    /// Returns a [`layer`](Self::layer) for axum that limits each [client address](ClientAddress::of_axum_request).
    pub fn layer_by_address(
        &self,
        clients: ClientAddress,
    ) -> RateLimitLayer<impl Fn(&Request) -> Option<String> + Clone + Send + Sync + use<>> {
        self.layer(move |request: &Request| Some(clients.of_axum_request(request)))
    }
}

impl ClientAddress {
    /// Returns the [key](Self::key) of a request in axum.
    ///
    /// The server must provide `ConnectInfo<SocketAddr>`, as `GracefulShutdown::serve_axum` does. Otherwise all clients
    /// share one key, and a warning is logged. A test can use axum's `MockConnectInfo`.
    pub fn of_axum_request<B>(&self, request: &Request<B>) -> String {
        self.axum_key(request.extensions(), request.headers())
    }

    /// Works like [`of_axum_request`](Self::of_axum_request) in a handler, which can extract `Parts` beside the body.
    pub fn of_axum_parts(&self, parts: &Parts) -> String {
        self.axum_key(&parts.extensions, &parts.headers)
    }

    fn axum_key(&self, extensions: &Extensions, headers: &HeaderMap) -> String {
        let peer = match extensions.get::<ConnectInfo<SocketAddr>>() {
            Some(peer) => Some(peer.ip()),
            None => extensions.get::<MockConnectInfo<SocketAddr>>().map(|mock| mock.0.ip()),
        };
        self.key_of_request(peer, |name| headers.get_all(name).iter().map(HeaderValue::as_bytes))
    }
}
