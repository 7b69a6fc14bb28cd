//! The layer around the layer of `tower-sessions`.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::header::{RETRY_AFTER, SET_COOKIE};
use http::{HeaderValue, Response, StatusCode};
use tower_layer::Layer;
use tower_service::Service;

use super::request::Request;
use crate::session::store::ClusterSessionStore;

/// A layer to put around the `SessionManagerLayer` of `tower-sessions`, or around the `AuthManagerLayer` of
/// `axum-login`. In an axum router, add it after that layer. It adds the following:
///
/// - While the replica is unsynced, or after it has left, a request that uses its session fails immediately, with status 503
///   and `Retry-After`.
/// - A request that was in flight during `cycle_id` or a logout neither sets the old cookie again nor removes the new
///   cookie.
/// - A logout also ends the session if a concurrent request gives it a new ID.
#[derive(Clone, Debug)]
#[must_use]
pub struct ClusterSessionLayer {
    store: ClusterSessionStore,
    cookie_name: Arc<str>,
}

impl ClusterSessionLayer {
    /// Creates the layer for the store that the `SessionManagerLayer` has.
    pub fn new(store: &ClusterSessionStore) -> Self {
        Self { store: store.clone(), cookie_name: "id".into() }
    }

    /// Sets the name of the session cookie, if you have passed one to `SessionManagerLayer::with_name`. Default: `id`.
    pub fn cookie_name(self, name: &str) -> Self {
        Self { cookie_name: name.into(), ..self }
    }

    async fn correct<B: Default>(&self, mut response: Response<B>, request: &mut Request) -> Response<B> {
        let logout = request.finish_logout().await.map_err(|error| self.store.report(error));
        if request.is_unavailable || logout.as_ref().is_err_and(|error| error.is_local()) {
            response = Response::default();
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
        } else if logout.is_err() {
            response = Response::default();
            *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        } else if response.headers().contains_key(SET_COOKIE) && request.is_outdated() {
            let is_other = |cookie: &&HeaderValue| {
                !cookie
                    .as_bytes()
                    .strip_prefix(self.cookie_name.as_bytes())
                    .is_some_and(|rest| rest.starts_with(b"="))
            };
            let headers = response.headers_mut();
            let kept: Vec<_> = headers.get_all(SET_COOKIE).iter().filter(is_other).cloned().collect();
            headers.remove(SET_COOKIE);
            kept.into_iter().for_each(|cookie| _ = headers.append(SET_COOKIE, cookie));
        }
        response
    }
}

impl<S> Layer<S> for ClusterSessionLayer {
    type Service = ClusterSessionService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        ClusterSessionService { layer: Arc::new(self.clone()), inner }
    }
}

/// The service that a [`ClusterSessionLayer`] creates.
#[derive(Clone, Debug)]
pub struct ClusterSessionService<S> {
    layer: Arc<ClusterSessionLayer>,
    inner: S,
}

impl<S, R, B> Service<R> for ClusterSessionService<S>
where
    S: Service<R, Response = Response<B>, Error: Send, Future: Send + 'static>,
    B: Default + Send,
{
    type Response = Response<B>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<B>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: R) -> Self::Future {
        let (layer, inner) = (self.layer.clone(), self.inner.call(request));
        Box::pin(async move {
            match Request::serve(layer.store.sessions.clone(), inner).await {
                (Ok(response), Some(mut request)) => Ok(layer.correct(response, &mut request).await),
                (result, _) => result,
            }
        })
    }
}
