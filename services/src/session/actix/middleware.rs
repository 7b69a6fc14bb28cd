//! The middleware that wraps the middleware of `actix-session`.
//!
//! A request passes through three services:
//!
//! 1. `SessionService` chooses the cookie key, and shares the state of the request with the store.
//! 2. The middleware of `actix-session` for that key loads and saves the session.
//! 3. `Application` calls the application, and records whether it has renewed or purged the session.

use std::cell::RefCell;
use std::fmt;
use std::future::{Ready, ready};
use std::rc::Rc;
use std::task::{Context, Poll};

use actix_session::config::{BrowserSession, SessionMiddlewareBuilder};
use actix_session::{SessionExt, SessionMiddleware, SessionStatus};
use actix_web::body::MessageBody;
use actix_web::cookie::Key;
use actix_web::cookie::time::Duration as Ttl;
use actix_web::dev::{Service, ServiceRequest, ServiceResponse, Transform, forward_ready};
use actix_web::http::header::COOKIE;
use futures_util::FutureExt;
use futures_util::future::{Inspect, LocalBoxFuture};

use super::cookies::{correct_response, record_response, session_created, unavailable};
use crate::session::cookie_key::Secret;
use crate::session::request::{Intent, Request};
use crate::session::store::{Caller, ClusterSessionStore};

type Builder = SessionMiddlewareBuilder<ClusterSessionStore>;

type Response<B> = actix_web::Result<ServiceResponse<B>>;

/// Returns a builder whose sessions have the store's TTL.
pub(in crate::session) fn builder(store: ClusterSessionStore, key: Key) -> Builder {
    let ttl = Ttl::try_from(store.sessions.options.ttl).unwrap_or(Ttl::MAX);
    SessionMiddleware::builder(store, key).session_lifecycle(BrowserSession::default().state_ttl(ttl))
}

/// The session middleware for a [`ClusterSessionStore`]. Use it in place of the `SessionMiddleware` of
/// `actix-session`, which it wraps. It adds the following:
///
/// - It uses the cookie key that the replicas agree on, and follows a
///   [replacement](ClusterSessionStore::replace_cookie_key) of that key.
/// - While the replica is unsynced, or after it has left, a request that has cookies or saves a session fails immediately, with
///   status 503 and `Retry-After`.
/// - A request that was in flight during a renewal or a logout does not set the old cookie again.
///
/// The session is saved after the handler. If a request fails because its session cannot be saved, the handler has
/// therefore already run.
#[derive(Clone)]
#[must_use]
pub struct ClusterSessionMiddleware {
    store: ClusterSessionStore,
    /// The application's cookie key, which replaces that of the cluster.
    custom_key: Option<Key>,
    configure: Rc<dyn Fn(Builder) -> Builder>,
}

impl ClusterSessionMiddleware {
    /// Creates a middleware with the store's [TTL](crate::session::SessionOptions::ttl). All other settings are the
    /// defaults of `actix-session`, so browsers send the cookie only over HTTPS.
    pub fn new(store: &ClusterSessionStore) -> Self {
        Self {
            store: store.with_caller(Caller::ClusterMiddleware),
            custom_key: None,
            configure: Rc::new(|builder| builder),
        }
    }

    /// Changes the settings of `actix-session`, such as the cookie's attributes or the session's lifecycle. The closure
    /// runs again whenever the cookie key changes.
    pub fn configure(
        self,
        configure: impl Fn(
            SessionMiddlewareBuilder<ClusterSessionStore>,
        ) -> SessionMiddlewareBuilder<ClusterSessionStore>
        + 'static,
    ) -> Self {
        let earlier = self.configure;
        Self { configure: Rc::new(move |builder| configure(earlier(builder))), ..self }
    }

    /// Uses your own cookie key. Pass the same key on every replica.
    ///
    /// Use this only if you must manage the key yourself. By default, the first replica derives the cookie
    /// key from the cluster key, and later replicas adopt it. A replica that has started apart may have
    /// derived another key. The cookies of up to eight such keys keep working. Without a cluster key, the
    /// cookie key is not secret, but sessions still cannot be forged.
    pub fn cookie_key(self, key: Key) -> Self {
        Self { custom_key: Some(key), ..self }
    }
}

impl fmt::Debug for ClusterSessionMiddleware {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterSessionMiddleware").field("store", &self.store).finish_non_exhaustive()
    }
}

impl<S, B> Transform<S, ServiceRequest> for ClusterSessionMiddleware
where
    S: Service<ServiceRequest, Response = ServiceResponse<B>, Error = actix_web::Error> + 'static,
    B: MessageBody + 'static,
{
    type Response = ServiceResponse<B>;
    type Error = actix_web::Error;
    type Transform = SessionService<S, B>;
    type InitError = ();
    type Future = Ready<Result<Self::Transform, ()>>;

    fn new_transform(&self, service: S) -> Self::Future {
        ready(Ok(SessionService {
            settings: self.clone(),
            application: Rc::new(service),
            middlewares: RefCell::new(None),
        }))
    }
}

/// The service that a [`ClusterSessionMiddleware`] creates.
pub struct SessionService<S, B> {
    settings: ClusterSessionMiddleware,
    application: Rc<S>,
    /// Built at the first request, and again whenever the cookie keys change.
    middlewares: RefCell<Option<Rc<Middlewares<B>>>>,
}

/// One middleware for each cookie key that is in use.
struct Middlewares<B> {
    /// The middleware for the cluster's key.
    current: Middleware<B>,
    /// The middlewares for the keys of replicas that started apart. Each comes with the creation time from which
    /// it accepts sessions.
    others: Vec<(u64, Middleware<B>)>,
    /// The revision of the cookie keys for which the middlewares were built.
    revision: u64,
}

impl<B> Middlewares<B> {
    /// Returns the middleware whose key protects the request's cookie, or else that for the cluster's key.
    fn select(&self, request: &ServiceRequest) -> &Middleware<B> {
        for (sessions_since, middleware) in &self.others {
            let created = session_created(request, &middleware.key);
            if created.is_some_and(|created| created >= *sessions_since) {
                return middleware;
            }
        }
        &self.current
    }
}

/// The middleware of `actix-session` for one cookie key, around the application.
struct Middleware<B> {
    call: Box<dyn Fn(ServiceRequest) -> LocalBoxFuture<'static, Response<B>>>,
    key: Key,
    /// The secret from which `key` is derived, unless the application has its own key.
    secret: Option<Secret>,
}

impl<S, B> SessionService<S, B>
where
    S: Service<ServiceRequest, Response = ServiceResponse<B>, Error = actix_web::Error> + 'static,
    B: MessageBody + 'static,
{
    /// Returns the middlewares for the current cookie keys. While those are unknown, the store rejects all calls.
    fn middlewares(&self) -> Option<Rc<Middlewares<B>>> {
        let revision = self.settings.store.sessions.cookie_key.revision();
        let mut cached = self.middlewares.borrow_mut();

        let is_up_to_date = cached.as_ref().is_some_and(|middlewares| middlewares.revision == revision);
        if !is_up_to_date {
            let middlewares = self.build_middlewares(revision)?;
            *cached = Some(Rc::new(middlewares));
        }
        cached.clone()
    }

    fn build_middlewares(&self, revision: u64) -> Option<Middlewares<B>> {
        let cookie_key = &self.settings.store.sessions.cookie_key;
        let current = self.build_middleware(cookie_key.best_guess())?;

        let mut others = Vec::new();
        if self.settings.custom_key.is_none() {
            for (sessions_since, secret) in cookie_key.other_secrets() {
                let middleware = self.build_middleware(secret)?;
                others.push((sessions_since, middleware));
            }
        }
        Some(Middlewares { current, others, revision })
    }

    fn build_middleware(&self, secret: Secret) -> Option<Middleware<B>> {
        let ClusterSessionMiddleware { store, custom_key, configure } = &self.settings;
        let (key, secret) = match custom_key {
            Some(key) => (key.clone(), None),
            None => (Key::derive_from(&secret), Some(secret)),
        };

        let default_builder = builder(store.clone(), key.clone());
        let middleware = configure(default_builder).build();
        let application = Application { service: self.application.clone() };
        // `actix-session` returns a future that is already complete.
        let service = middleware.new_transform(application).now_or_never()?.ok()?;

        let call = Box::new(move |request| service.call(request));
        Some(Middleware { call, key, secret })
    }
}

impl<S, B> Service<ServiceRequest> for SessionService<S, B>
where
    S: Service<ServiceRequest, Response = ServiceResponse<B>, Error = actix_web::Error> + 'static,
    B: MessageBody + 'static,
{
    type Response = ServiceResponse<B>;
    type Error = actix_web::Error;
    type Future = LocalBoxFuture<'static, Response<B>>;

    forward_ready!(application);

    fn call(&self, request: ServiceRequest) -> Self::Future {
        let store = &self.settings.store;
        // A cookie that cannot be decrypted would look like no cookie, and never reach the store.
        if request.headers().contains_key(COOKIE)
            && let Err(error) = store.check_synced()
        {
            let error = unavailable(store.report(error));
            return Box::pin(ready(Err(error)));
        }
        let Some(middlewares) = self.middlewares() else {
            let error = unavailable("cannot create the session middleware");
            return Box::pin(ready(Err(error)));
        };

        let sessions = store.sessions.clone();
        Box::pin(async move {
            let middleware = middlewares.select(&request);
            let call_middleware = async {
                Request::with_innermost(|state| state.cookie.secret = middleware.secret);
                (middleware.call)(request).await
            };
            let (result, state) = Request::serve(&sessions, call_middleware).await;
            correct_response(result, state)
        })
    }
}

/// Calls the application, and records what it has done with the session.
struct Application<S> {
    service: Rc<S>,
}

impl<S, B> Service<ServiceRequest> for Application<S>
where
    S: Service<ServiceRequest, Response = ServiceResponse<B>, Error = actix_web::Error>,
{
    type Response = ServiceResponse<B>;
    type Error = actix_web::Error;
    type Future = Inspect<S::Future, fn(&Response<B>)>;

    fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<actix_web::Result<()>> {
        self.service.poll_ready(cx)
    }

    fn call(&self, request: ServiceRequest) -> Self::Future {
        self.service.call(request).inspect(record_intent)
    }
}

fn record_intent<B>(result: &Response<B>) {
    let Ok(response) = result else { return };
    let intent = match response.request().get_session().status() {
        SessionStatus::Renewed => Intent::Renew,
        SessionStatus::Purged => Intent::LogOut,
        SessionStatus::Changed | SessionStatus::Unchanged => Intent::Keep,
    };
    record_response(response, intent);
}
