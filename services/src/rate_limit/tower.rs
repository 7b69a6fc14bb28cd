//! The layer for tower and axum.

use std::fmt;
use std::future::ready;
use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::header::RETRY_AFTER;
use http::{HeaderValue, Request, Response, StatusCode};
use tower_layer::Layer;
use tower_service::Service;

use super::client_address::ClientAddress;
use super::limiter::RateLimiter;
use super::response_headers::ResponseHeaders;

/// A tower layer that limits HTTP requests. Create it with [`RateLimiter::layer`] or [`RateLimiter::layer_async`].
#[derive(Clone)]
#[must_use]
pub struct RateLimitLayer<F> {
    limiter: RateLimiter,
    key: F,
    headers: Option<Arc<ResponseHeaders>>,
}

/// The key function of a layer from [`RateLimiter::layer_async`].
#[derive(Clone, Debug)]
pub struct AsyncKey<F>(F);

/// The service that a [`RateLimitLayer`] creates.
#[derive(Clone)]
pub struct RateLimitService<S, F> {
    layer: RateLimitLayer<F>,
    inner: S,
}

impl RateLimiter {
    /// Returns a layer for tower and axum that responds with status 429 and `Retry-After` to a request beyond the
    /// limit. `key` returns the key of a request, or `None` if the request is not limited.
    ///
    /// Use this for a key that is in the request, such as an API token. To limit client addresses in axum,
    /// use `layer_by_address`.
    pub fn layer<B, F: Fn(&Request<B>) -> Option<String>>(&self, key: F) -> RateLimitLayer<F> {
        RateLimitLayer { limiter: self.clone(), key, headers: None }
    }

    /// Works like [`layer`](Self::layer) for a key that must be awaited, such as the user of a session.
    ///
    /// The future cannot borrow the request, so clone what it needs first. The
    /// [manual](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/services/rate-limits.md#middleware) has an
    /// example.
    pub fn layer_async<B, F, K>(&self, key: F) -> RateLimitLayer<AsyncKey<F>>
    where
        F: Fn(&Request<B>) -> K,
        K: Future<Output = Option<String>> + Send + 'static,
    {
        RateLimitLayer { limiter: self.clone(), key: AsyncKey(key), headers: None }
    }
}

impl<F> RateLimitLayer<F> {
    /// Adds the headers `RateLimit` and `RateLimit-Policy` to the response of each request that has a key. They reveal
    /// the limiter's name, its limit, and the key's usage.
    pub fn with_headers(self) -> Self {
        let headers = Arc::new(ResponseHeaders::new(&self.limiter));
        Self { headers: Some(headers), ..self }
    }
}

impl ClientAddress {
    /// Returns the [key](Self::key) of a request from the address `peer`. In axum, use `of_axum_request`.
    pub fn of_http_request<B>(&self, peer: Option<IpAddr>, request: &Request<B>) -> String {
        self.key_of_request(peer, |name| request.headers().get_all(name).iter().map(HeaderValue::as_bytes))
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
        let key = (self.layer.key)(&request);
        self.limit(ready(key), request)
    }
}

impl<S, F, K, B, R> Service<Request<B>> for RateLimitService<S, AsyncKey<F>>
where
    S: Service<Request<B>, Response = Response<R>, Future: Send> + Clone + Send + 'static,
    F: Fn(&Request<B>) -> K,
    K: Future<Output = Option<String>> + Send + 'static,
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
        let key = (self.layer.key.0)(&request);
        self.limit(key, request)
    }
}

impl<S, F> RateLimitService<S, F> {
    /// Passes the request to the inner service, or responds with status 429 if its key is beyond the limit.
    fn limit<B, R>(
        &mut self,
        key: impl Future<Output = Option<String>> + Send + 'static,
        request: Request<B>,
    ) -> BoxFuture<'static, Result<Response<R>, S::Error>>
    where
        S: Service<Request<B>, Response = Response<R>, Future: Send> + Clone + Send + 'static,
        B: Send + 'static,
        R: Default,
    {
        let limiter = self.layer.limiter.clone();
        let headers = self.layer.headers.clone();
        // Only the service that was polled is known to be ready, so the future takes it and leaves a clone behind.
        let clone = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, clone);

        Box::pin(async move {
            let Some(key) = key.await else { return inner.call(request).await };

            let decision = limiter.check(&key).await;
            let mut response = if decision.is_allowed {
                inner.call(request).await?
            } else {
                let mut refusal = Response::<R>::default();
                *refusal.status_mut() = StatusCode::TOO_MANY_REQUESTS;
                refusal.headers_mut().insert(RETRY_AFTER, decision.retry_after_seconds().into());
                refusal
            };

            for (name, value) in headers.iter().flat_map(|headers| headers.of(decision)) {
                response.headers_mut().append(name, value);
            }
            Ok(response)
        })
    }
}
