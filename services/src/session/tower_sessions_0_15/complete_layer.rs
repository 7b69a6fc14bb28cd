//! The layer of `tower-sessions` and the layer of this library, in the right order and with the same settings.

use std::borrow::Cow;
use std::sync::Arc;

use tower_layer::Layer;
use tower_sessions::cookie::SameSite;
use tower_sessions::{Expiry, SessionManagerLayer};

use super::layer::{ClusterSessionLayer, ClusterSessionService};
use crate::session::store::{Caller, ClusterSessionStore};

/// A `SessionManagerLayer` inside a [`ClusterSessionLayer`]. Create it with [`ClusterSessionStore::layer`].
#[derive(Clone, Debug)]
#[must_use]
pub struct CompleteSessionLayer<L = SessionManagerLayer<ClusterSessionStore>> {
    outer: ClusterSessionLayer,
    manager: L,
}

impl ClusterSessionStore {
    /// Returns the layer that gives the handlers of an axum router their `tower_sessions::Session`.
    ///
    /// The cookie is `Secure`, `HttpOnly` and `SameSite=Strict`. Both the cookie and the session expire when the
    /// store's [TTL](crate::session::SessionOptions::ttl) has passed since the last change.
    ///
    /// The session is saved after the handler. If a request fails because its session cannot be saved, the handler has
    /// therefore already run.
    ///
    /// Do not put the store into a `CachingSessionStore`. As the cache, it chooses IDs that the database does not know,
    /// so logins are lost. Behind a cache, the other replicas miss logouts.
    ///
    /// # Differences from actix-web
    ///
    /// - The session is loaded at its first access, and not when the request begins. Read it before a long wait or
    ///   `end_where`, because it may be gone afterwards.
    /// - An ID has 88 random bits, whereas a key of `actix-session` has 178. If an audit requires 128, also sign the
    ///   cookie, with `with_signed` in [`map`](CompleteSessionLayer::map).
    /// - `cycle_id` and `flush` end the old ID immediately. If the request is then aborted or has a 5xx status, its
    ///   browser gets no new cookie. Call `cycle_id` after any slow work.
    /// - A handler can store data after `flush`, which begins a new session.
    /// - A write is dropped if its session expires during the request. So is a write after `clear`, if the cookie is
    ///   invalid and the handler has not read the session.
    /// - A request that reads an ended session removes its cookie. With `with_always_save`, any other request replaces
    ///   that cookie with an empty session. A request that takes over a second does neither, because its browser may
    ///   have logged in during that time.
    /// - An unsynced replica still serves the routes that ignore the session, except with `with_always_save` or
    ///   `axum-login`.
    ///
    /// # Spawned tasks
    ///
    /// If a spawned task calls `save`, a login or a renewal can escape a concurrent logout, `end_where` or `end_all`. Leave
    /// the saving to the layer. On an unsynced replica, such a task waits for the sync, and fails after ten seconds.
    ///
    /// These further limits apply if a spawned task makes the first access. To avoid them, read the session before you
    /// spawn the task, as `axum-login` does.
    ///
    /// - After `clear`, `cycle_id` counts as a new login, which a concurrent logout does not end.
    /// - A logout misses a completed concurrent renewal if it follows `cycle_id`, or runs in yet another task.
    /// - If a slow request finds its cookie invalid, its response can remove or replace the cookie of a newer login.
    ///
    /// # Rare orders of calls
    ///
    /// - `tower-sessions` does not pass on a `flush` after `cycle_id`. If that request is aborted, the concurrent renewals
    ///   stay valid.
    /// - `clear` before the first read makes `cycle_id` look like a logout, so a parallel request can remove the new cookie.
    ///
    /// # Example
    ///
    /// ```
    /// # use {actix_memberlist_services::prelude::*, axum::Router};
    /// fn with_sessions(routes: Router, sessions: &ClusterSessionStore) -> Router {
    ///     routes.layer(sessions.layer())
    /// }
    /// ```
    pub fn layer(&self) -> CompleteSessionLayer {
        // The outer layer watches whether the manager still has this clone of the store, which `map` can discard.
        let presence = Arc::new(());
        let outer = ClusterSessionLayer::new(self).watching(&presence);
        let store = self.with_caller(Caller::CompleteLayer { _presence: presence });

        let ttl = self.sessions.options.ttl.try_into().unwrap_or(time::Duration::MAX);
        let manager = SessionManagerLayer::new(store).with_expiry(Expiry::OnInactivity(ttl));
        CompleteSessionLayer { outer, manager }
    }
}

impl CompleteSessionLayer {
    /// Sets the name of the cookie. Default: `id`.
    pub fn with_name(self, name: impl Into<Cow<'static, str>>) -> Self {
        let name = name.into();
        Self { outer: self.outer.cookie_name(&name), manager: self.manager.with_name(name) }
    }

    /// Sets whether browsers send the cookie only over HTTPS. Default: true.
    pub fn with_secure(self, secure: bool) -> Self {
        self.map(|manager| manager.with_secure(secure))
    }

    /// Sets whether browsers hide the cookie from scripts. Default: true.
    pub fn with_http_only(self, http_only: bool) -> Self {
        self.map(|manager| manager.with_http_only(http_only))
    }

    /// Sets the cookie's `SameSite` attribute. Default: `Strict`. A login through another site, as in OAuth, needs `Lax`.
    pub fn with_same_site(self, same_site: SameSite) -> Self {
        self.map(|manager| manager.with_same_site(same_site))
    }

    /// Sets the cookie's path. Default: `/`.
    pub fn with_path(self, path: impl Into<Cow<'static, str>>) -> Self {
        self.map(|manager| manager.with_path(path))
    }

    /// Sets the cookie's domain. By default, only the host that has set the cookie receives it.
    pub fn with_domain(self, domain: impl Into<Cow<'static, str>>) -> Self {
        self.map(|manager| manager.with_domain(domain))
    }

    /// Replaces the store's TTL. `tower-sessions` gives a session with `Expiry::OnSessionEnd` two weeks.
    /// [`max_lifetime`](crate::session::SessionOptions::max_lifetime) always applies.
    pub fn with_expiry(self, expiry: Expiry) -> Self {
        self.map(|manager| manager.with_expiry(expiry))
    }

    /// Sets whether every request extends its session. By default, only a change does.
    pub fn with_always_save(self, always_save: bool) -> Self {
        self.map(|manager| manager.with_always_save(always_save))
    }
}

impl<L> CompleteSessionLayer<L> {
    /// Replaces the `SessionManagerLayer` with a layer that is built from it, such as that of `axum-login` or one with
    /// signed cookies.
    ///
    /// Rename the cookie with [`with_name`](CompleteSessionLayer::with_name) and not in `build`, because the
    /// [`ClusterSessionLayer`] must know the name too.
    #[doc(alias = "axum-login", alias = "configure")]
    pub fn map<M>(self, build: impl FnOnce(L) -> M) -> CompleteSessionLayer<M> {
        CompleteSessionLayer { outer: self.outer, manager: build(self.manager) }
    }
}

impl<S, L: Layer<S>> Layer<S> for CompleteSessionLayer<L> {
    type Service = ClusterSessionService<L::Service>;

    fn layer(&self, inner: S) -> Self::Service {
        self.outer.layer(self.manager.layer(inner))
    }
}
