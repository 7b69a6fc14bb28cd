//! The layer around the layer of `tower-sessions`. It shares the state of each [`Request`] with the store, and
//! then corrects the response: its status if the store has failed, and its session cookie.

use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::header::{RETRY_AFTER, SET_COOKIE};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use tower_layer::Layer;
use tower_service::Service;
use tower_sessions_core::session::Id as SessionId;

use crate::session::error::SessionError;
use crate::session::lookup::{Key, Status};
use crate::session::request::{Request, SavedKey, Substitution};
use crate::session::store::ClusterSessionStore;

/// A layer to put around the `SessionManagerLayer` of `tower-sessions`, or around the `AuthManagerLayer` of
/// `axum-login`. In an axum router, add it after that layer. It adds the following:
///
/// - While the replica is unsynced, or after it has left, a request that uses its session fails immediately, with
///   status 503 and `Retry-After`.
/// - A request that was in flight during `cycle_id` or a logout neither sets the old cookie again nor removes the new
///   cookie.
/// - A replica that has not received a session yet does not remove its cookie.
/// - A logout also ends the session if a concurrent request gives it a new ID.
///
/// Use this layer with a tower server other than axum. With axum, use `ClusterSessionStore::layer`, which
/// includes it, and avoids these limits:
///
/// - The first load in the request's task counts as the load of the request's cookie. Read the session before you spawn
///   a task or load another session.
/// - That load returns an empty record, and not `None`, if the session may be valid on another replica.
/// - A request that is aborted or fails after `cycle_id` counts as a logout, which also ends concurrent renewals.
/// - A logout with an ID that has just been replaced leaves the browser's new cookie in place.
#[derive(Clone, Debug)]
#[must_use]
pub struct ClusterSessionLayer {
    store: ClusterSessionStore,
    cookie_name: Arc<str>,
    /// Shows whether this layer is part of the complete layer. The framework's clone of the store holds the strong
    /// reference, and `CompleteSessionLayer::map` can discard it.
    presence: Weak<()>,
}

impl ClusterSessionLayer {
    /// Creates the layer for the store that the `SessionManagerLayer` has.
    pub fn new(store: &ClusterSessionStore) -> Self {
        Self { store: store.clone(), cookie_name: "id".into(), presence: Weak::new() }
    }

    #[cfg(feature = "axum")]
    pub(super) fn watching(self, presence: &Arc<()>) -> Self {
        Self { presence: Arc::downgrade(presence), ..self }
    }

    /// Sets the name of the session cookie, if you have passed one to `SessionManagerLayer::with_name`. Default: `id`.
    pub fn cookie_name(self, name: &str) -> Self {
        Self { cookie_name: name.into(), ..self }
    }

    /// Runs the framework's layer, and records in the current request what its response reveals.
    async fn run_inner<B, E>(
        &self,
        inner: impl Future<Output = Result<Response<B>, E>>,
    ) -> Result<Response<B>, E> {
        let has_complete_layer = self.presence.strong_count() > 0;
        Request::with_innermost(|request| request.has_complete_layer = has_complete_layer);

        let response = inner.await?;
        if has_complete_layer && self.removes_cookie(response.headers()) {
            Request::with_innermost(Request::record_cookie_removal);
        }
        Ok(response)
    }

    fn removes_cookie(&self, headers: &HeaderMap) -> bool {
        headers.get_all(SET_COOKIE).iter().any(|cookie| self.change_of(cookie) == Some(CookieChange::Remove))
    }

    /// Returns what a `Set-Cookie` header does to the session's cookie.
    fn change_of(&self, header: &HeaderValue) -> Option<CookieChange> {
        let after_name = header.as_bytes().strip_prefix(self.cookie_name.as_bytes())?;
        if after_name.starts_with(b"=;") {
            Some(CookieChange::Remove)
        } else if after_name.starts_with(b"=") {
            Some(CookieChange::Set)
        } else {
            None
        }
    }

    /// Puts the ID that the store has substituted into the cookie, reports a failure of the store, and drops a
    /// cookie that must not reach the client.
    async fn correct_response<B: Default>(
        &self,
        mut response: Response<B>,
        request: &mut Request,
    ) -> Response<B> {
        if let Some(Substitution { old_id, new_id }) = request.cookie.substitution {
            let is_replaced = replace_id(response.headers_mut(), SessionId(old_id), SessionId(new_id));
            if !is_replaced && let Err(error) = Box::pin(self.keep_old_id(request, SessionId(new_id))).await {
                request.fail(error);
            }
        }

        if let Some(error) = &request.failure {
            return error_response(error);
        }
        self.withhold_cookie(response.headers_mut(), request);
        response
    }

    /// Handles a cookie that cannot get `new_id`, because it is signed or encrypted. If this replica lacks the
    /// cookie's session, the new state moves to the cookie's ID. Otherwise, the state is dropped.
    async fn keep_old_id(&self, request: &mut Request, new_id: SessionId) -> Result<(), SessionError> {
        let sessions = &self.store.sessions;
        let Some(record) = sessions.record(new_id.hash()) else { return Ok(()) };
        // No client will ever have `new_id`, whatever happens to the state.
        sessions.remove_entries(new_id.hash());

        match request.status {
            // The cookie's session has arrived in the meantime, and must not be overwritten.
            Some(Status::Missing(old)) if sessions.has_arrived(old.key) => Ok(()),
            Some(Status::Missing(old)) => {
                sessions.insert(&old, record.with_id(old.id))?;
                sessions.confirm_records().await
            }
            _ => {
                tracing::warn!("a login after end_where has no effect; call cycle_id before the login");
                request.saved_key = SavedKey::Invalid;
                Ok(())
            }
        }
    }

    /// Drops a header that would overwrite or remove a cookie which may be valid.
    fn withhold_cookie(&self, headers: &mut HeaderMap, request: &Request) {
        let is_allowed = |cookie: &HeaderValue| match self.change_of(cookie) {
            Some(CookieChange::Remove) => request.may_remove_cookie() && !request.may_have_missed_login(),
            Some(CookieChange::Set) => request.may_set_cookie(),
            None => true,
        };
        if headers.get_all(SET_COOKIE).iter().all(is_allowed) {
            return;
        }

        // A `HeaderMap` removes only all values of a name together, so the allowed cookies are added again.
        let cookies: Vec<_> = headers.get_all(SET_COOKIE).iter().cloned().collect();
        headers.remove(SET_COOKIE);
        for cookie in cookies.into_iter().filter(is_allowed) {
            headers.append(SET_COOKIE, cookie);
        }
    }
}

#[derive(PartialEq)]
enum CookieChange {
    Set,
    Remove,
}

/// Replaces the ID in the session's cookie. Returns false if no cookie has `old_id` as its value.
fn replace_id(headers: &mut HeaderMap, old_id: SessionId, new_id: SessionId) -> bool {
    for (name, value) in headers.iter_mut() {
        if name == SET_COOKIE
            && let Some(new_cookie) = cookie_with_new_id(value, old_id, new_id)
        {
            *value = new_cookie;
            return true;
        }
    }
    false
}

/// Returns `None` unless the cookie's value is `old_id`.
fn cookie_with_new_id(cookie: &HeaderValue, old_id: SessionId, new_id: SessionId) -> Option<HeaderValue> {
    let (name, rest) = cookie.to_str().ok()?.split_once('=')?;
    let attributes = rest.strip_prefix(&old_id.to_string())?;
    HeaderValue::try_from(format!("{name}={new_id}{attributes}")).ok()
}

fn error_response<B: Default>(error: &SessionError) -> Response<B> {
    let mut response = Response::default();
    if error.is_specific_to_replica() {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    } else {
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    }
    response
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
        let layer = self.layer.clone();
        let inner = self.inner.call(request);
        Box::pin(async move {
            let (result, mut state) = Request::serve(&layer.store.sessions, layer.run_inner(inner)).await;
            let response = result?;
            Ok(layer.correct_response(response, &mut state).await)
        })
    }
}
