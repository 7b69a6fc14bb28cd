//! The store and the middleware for one version of `actix-session`. The module of each version includes this
//! file, and provides the crate as `upstream` and the conversions of its `SessionState`.

use std::cell::RefCell;
use std::fmt;
use std::future::{Ready, ready};
use std::rc::Rc;

use actix_web::body::MessageBody;
use actix_web::cookie::Key;
use actix_web::cookie::time::Duration as Ttl;
use actix_web::dev::{Service, ServiceRequest, ServiceResponse, Transform, forward_ready};
use actix_web::http::header::COOKIE;
use futures_util::FutureExt;
use futures_util::future::{Inspect, LocalBoxFuture};

use super::upstream::config::{BrowserSession, SessionMiddlewareBuilder};
use super::upstream::storage::{LoadError, SaveError, SessionKey, SessionStore, UpdateError};
use super::upstream::{SessionExt, SessionMiddleware, SessionStatus};
use super::{SessionState, from_state, into_state};
use crate::session::actix::Adapter;
use crate::session::actix::cookies::{correct, record_response, session_created, unavailable};
use crate::session::cookie_key::Secret;
use crate::session::request::{Intent, Request};
use crate::session::store::{Caller, ClusterSessionStore};

pub(super) type Builder = SessionMiddlewareBuilder<ClusterSessionStore>;

type Response<B> = actix_web::Result<ServiceResponse<B>>;

// The writes are boxed, because the middleware allocates and copies the largest of these futures for every request.
impl SessionStore for ClusterSessionStore {
    async fn load(&self, key: &SessionKey) -> Result<Option<SessionState>, LoadError> {
        let state = Adapter::of(self).load(key.as_ref()).await;
        let state = state.map_err(|error| LoadError::Other(Adapter::of(self).report(error)))?;
        Ok(state.map(from_state))
    }

    async fn save(&self, state: SessionState, ttl: &Ttl) -> Result<SessionKey, SaveError> {
        let key = Box::pin(Adapter::of(self).save(into_state(state), ttl))
            .await
            .map_err(|error| Adapter::of(self).report(error));
        key.and_then(|key| Ok(key.try_into()?)).map_err(SaveError::Other)
    }

    async fn update(
        &self,
        key: SessionKey,
        state: SessionState,
        ttl: &Ttl,
    ) -> Result<SessionKey, UpdateError> {
        let key = Box::pin(Adapter::of(self).update(key.into(), into_state(state), ttl))
            .await
            .map_err(|error| Adapter::of(self).report(error));
        key.and_then(|key| Ok(key.try_into()?)).map_err(UpdateError::Other)
    }

    async fn update_ttl(&self, key: &SessionKey, ttl: &Ttl) -> anyhow::Result<()> {
        Box::pin(Adapter::of(self).update_ttl(key.as_ref(), ttl))
            .await
            .map_err(|error| Adapter::of(self).report(error))
    }

    async fn delete(&self, key: &SessionKey) -> anyhow::Result<()> {
        Box::pin(Adapter::of(self).delete(key.as_ref()))
            .await
            .map_err(|error| Adapter::of(self).report(error))
    }
}

/// Returns a builder whose sessions have the store's TTL.
pub(super) fn builder(store: ClusterSessionStore, key: Key) -> Builder {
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
#[derive(Clone)]
#[must_use]
pub struct ClusterSessionMiddleware {
    store: ClusterSessionStore,
    own_key: Option<Key>,
    configure: Rc<dyn Fn(Builder) -> Builder>,
}

impl ClusterSessionMiddleware {
    /// Creates a middleware with the store's [TTL](crate::session::SessionOptions::ttl). All other settings are the
    /// defaults of `actix-session`, so browsers send the cookie only over HTTPS.
    pub fn new(store: &ClusterSessionStore) -> Self {
        Self {
            store: store.with_caller(Caller::Middleware),
            own_key: None,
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
        Self { own_key: Some(key), ..self }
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
            by_key: RefCell::new(None),
        }))
    }
}

/// The service that a [`ClusterSessionMiddleware`] creates.
#[doc(hidden)]
pub struct SessionService<S, B> {
    settings: ClusterSessionMiddleware,
    application: Rc<S>,
    by_key: RefCell<Option<Rc<ByKey<B>>>>,
}

/// One middleware for each cookie key that is in use.
struct ByKey<B> {
    current: Inner<B>,
    /// The keys of replicas that started apart, each with the creation time from which it accepts sessions.
    others: Vec<(u64, Inner<B>)>,
    /// The revision of the cookie key at the time of the creation.
    revision: u64,
}

impl<B> ByKey<B> {
    fn select(&self, request: &ServiceRequest) -> &Inner<B> {
        let other =
            self.others.iter().find(|(since, inner)| session_created(request, &inner.key) >= Some(*since));
        other.map_or(&self.current, |(_, inner)| inner)
    }
}

/// The middleware of `actix-session` for one cookie key, around the application.
struct Inner<B> {
    call: Box<dyn Fn(ServiceRequest) -> LocalBoxFuture<'static, Response<B>>>,
    key: Key,
    secret: Option<Secret>,
}

impl<S, B> SessionService<S, B>
where
    S: Service<ServiceRequest, Response = ServiceResponse<B>, Error = actix_web::Error> + 'static,
    B: MessageBody + 'static,
{
    /// Returns the middlewares for the current cookie keys. While those are unknown, the store rejects all calls.
    fn by_key(&self) -> Option<Rc<ByKey<B>>> {
        let cookie_key = &self.settings.store.sessions.cookie_key;
        let revision = cookie_key.revision();
        let mut by_key = self.by_key.borrow_mut();
        if by_key.as_ref().is_none_or(|by_key| by_key.revision != revision) {
            let current = self.build(cookie_key.likely())?;
            let others = if self.settings.own_key.is_none() { cookie_key.others() } else { Vec::new() };
            let others = others.into_iter().map(|(since, secret)| Some((since, self.build(secret)?)));
            *by_key = Some(Rc::new(ByKey { current, others: others.collect::<Option<_>>()?, revision }));
        }
        by_key.clone()
    }

    fn build(&self, secret: Secret) -> Option<Inner<B>> {
        let ClusterSessionMiddleware { store, own_key, configure } = &self.settings;
        let key = own_key.clone().unwrap_or_else(|| Key::derive_from(&secret));
        let middleware = configure(builder(store.clone(), key.clone())).build();
        let service = middleware.new_transform(Application(self.application.clone())).now_or_never()?.ok()?;

        let call = Box::new(move |request| service.call(request));
        Some(Inner { call, key, secret: own_key.is_none().then_some(secret) })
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
            return Box::pin(ready(Err(unavailable(store.report(error)))));
        }
        let Some(by_key) = self.by_key() else {
            return Box::pin(ready(Err(unavailable("cannot create the session middleware"))));
        };

        let sessions = store.sessions.clone();
        Box::pin(async move {
            let inner = by_key.select(&request);
            let call = async {
                Request::with_any(|request| request.cookie.secret = inner.secret);
                (inner.call)(request).await
            };
            let (result, request) = Request::serve(&sessions, call).await;
            correct(result, request)
        })
    }
}

/// Calls the application, and records what it has done with the session.
struct Application<S>(Rc<S>);

impl<S, B> Service<ServiceRequest> for Application<S>
where
    S: Service<ServiceRequest, Response = ServiceResponse<B>, Error = actix_web::Error>,
{
    type Response = ServiceResponse<B>;
    type Error = actix_web::Error;
    type Future = Inspect<S::Future, fn(&Response<B>)>;

    fn poll_ready(&self, cx: &mut std::task::Context<'_>) -> std::task::Poll<actix_web::Result<()>> {
        self.0.poll_ready(cx)
    }

    fn call(&self, request: ServiceRequest) -> Self::Future {
        self.0.call(request).inspect(|result| {
            let Ok(response) = result else { return };
            let intent = match response.request().get_session().status() {
                SessionStatus::Renewed => Intent::Renew,
                SessionStatus::Purged => Intent::LogOut,
                SessionStatus::Changed | SessionStatus::Unchanged => Intent::Keep,
            };
            record_response(response, intent);
        })
    }
}
