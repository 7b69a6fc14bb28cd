//! The layer for tower and axum.

use std::fmt;
use std::net::IpAddr;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::header::RETRY_AFTER;
use http::{HeaderValue, Request, Response, StatusCode};
use tower_layer::Layer;
use tower_service::Service;

use super::client_address::ClientAddress;
use super::limiter::RateLimiter;

/// A tower layer that limits HTTP requests. Create it with [`RateLimiter::layer`].
#[derive(Clone)]
#[must_use]
pub struct RateLimitLayer<F> {
    limiter: RateLimiter,
    key: F,
}

/// The service that a [`RateLimitLayer`] creates.
#[derive(Clone)]
pub struct RateLimitService<S, F> {
    layer: RateLimitLayer<F>,
    inner: S,
}

impl RateLimiter {
    /// Returns a layer for tower and axum that responds with status 429 and `Retry-After` to a request beyond the
    /// limit. `key` returns the key of a request, or `None` if the request is not limited.
    pub fn layer<B, F: Fn(&Request<B>) -> Option<String>>(&self, key: F) -> RateLimitLayer<F> {
        RateLimitLayer { limiter: self.clone(), key }
    }
}

impl ClientAddress {
    /// Returns the [key](Self::key) of a request from the address `peer`. In axum, that address is in the request's
    /// extension `ConnectInfo`.
    pub fn of_http_request<B>(&self, peer: Option<IpAddr>, request: &Request<B>) -> String {
        self.key(peer, request.headers().get_all("x-forwarded-for").iter().map(HeaderValue::as_bytes))
    }
}

impl<F> fmt::Debug for RateLimitLayer<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RateLimitLayer").field(&self.limiter).finish()
    }
}

impl<S: fmt::Debug, F> fmt::Debug for RateLimitService<S, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RateLimitService").field(&self.layer.limiter).field(&self.inner).finish()
    }
}

impl<S, F: Clone> Layer<S> for RateLimitLayer<F> {
    type Service = RateLimitService<S, F>;

    fn layer(&self, inner: S) -> Self::Service {
        RateLimitService { layer: self.clone(), inner }
    }
}

impl<S, F, B, R> Service<Request<B>> for RateLimitService<S, F>
where
    S: Service<Request<B>, Response = Response<R>, Future: Send> + Clone + Send + 'static,
    F: Fn(&Request<B>) -> Option<String>,
    B: Send + 'static,
    R: Default,
{
    type Response = Response<R>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<R>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let (limiter, key, clone) =
            (self.layer.limiter.clone(), (self.layer.key)(&request), self.inner.clone());
        // Only the service that was polled is known to be ready.
        let mut inner = std::mem::replace(&mut self.inner, clone);
        Box::pin(async move {
            if let Some(key) = key
                && let decision = limiter.check(&key).await
                && !decision.is_allowed
            {
                let mut response = Response::<R>::default();
                *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
                response.headers_mut().insert(RETRY_AFTER, decision.retry_after_seconds().into());
                return Ok(response);
            }
            inner.call(request).await
        })
    }
}
