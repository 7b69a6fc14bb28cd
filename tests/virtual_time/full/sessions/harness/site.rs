//! One replica's web application, behind the real middleware of one adapter.
//!
//! A request is a script of steps, separated by spaces. The handler loads the session, applies the steps, and responds
//! with the session's user, or with status 401.
//!
//! | Step | Effect |
//! |---|---|
//! | `me` | none |
//! | `user=ann`, `cart=tea` | sets that field |
//! | `show=cart` | responds with that field instead of the user |
//! | `renew` | `renew`, or `cycle_id` |
//! | `clear` | `clear` |
//! | `logout` | `purge`, or `flush` |
//! | `end=ann` | `end_where("user", "ann")` |
//! | `spawned-end=ann` | `end_where` in a task of its own |
//! | `end-matching=ann` | `end_matching` with the same condition |
//! | `end-all` | `end_all` |
//! | `remove=cart` | removes that field |
//! | `save`, `reload` | `save` or `load` of `tower-sessions` |
//! | `peek=ID` | responds with whether the store's `load` for `tower-sessions` finds that ID |
//! | `done`, `fail` | responds with status 200 or 500, without reading the session |
//! | `wait=12` | sleeps for 12 ms |
//! | `auth` | skips the other steps unless the session has a user |
//! | `spawn` | runs the handler in a task of its own |
//! | `spawned-read` | reads the session in a task of its own, before the handler runs |
//! | `read` | reads the session in the request's task, before any such task begins |
//! | `lazy` | omits the handler's first read, so that `tower-sessions` loads the session late or never |

use std::cell::OnceCell;
use std::rc::Rc;

use actix_memberlist_services::session::ClusterSessionStore;
use actix_web::cookie::time::Duration as Ttl;
use actix_web::cookie::{Cookie, Key};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use memberlist_tests::campaign::spawn;
use tokio::task::unconstrained;
use tokio::time::Instant;

use super::{Adapter, actix, tower};

/// The cookie with which a response removes the session's cookie.
pub const REMOVAL: &str = "id=";

/// A cookie that the application sets in every response.
pub const OTHER_COOKIE: &str = "theme=dark";

pub type PendingResponse = LocalBoxFuture<'static, Response>;

/// Serves a script with a cookie.
pub(super) type Worker = Box<dyn Fn(Script, &str) -> PendingResponse>;

/// The steps of a request, and the store on which steps such as `end` operate.
#[derive(Clone)]
pub(super) struct Script {
    pub text: String,
    pub store: ClusterSessionStore,
}

impl Script {
    pub async fn end_matching(&self, user: &str) {
        self.store.end_matching(|state| state.get("user").is_some_and(|name| name == user)).await.unwrap();
    }

    pub async fn end_in_other_task(&self, user: &str) {
        let store = self.store.clone();
        let user = user.to_owned();
        let task = spawn(async move { store.end_where("user", &user).await });
        task.await.unwrap().unwrap();
    }

    pub fn has(&self, step: &str) -> bool {
        self.text.split(' ').any(|word| word == step)
    }

    /// Returns each step with its argument.
    pub fn steps(&self) -> Vec<(&str, &str)> {
        self.text.split(' ').map(|step| step.split_once('=').unwrap_or((step, ""))).collect()
    }
}

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    /// The name and the value of the session's cookie.
    pub cookie: Option<String>,
    pub headers: Vec<(String, String)>,
    pub body: String,
    pub received: Instant,
}

impl Response {
    pub(super) fn new(status: u16, headers: Vec<(String, String)>, body: &[u8]) -> Self {
        let body = String::from_utf8(body.to_vec()).expect("text");
        let mut response = Self { status, cookie: None, headers, body, received: Instant::now() };
        response.cookie = response.cookie_with_attributes().map(|cookie| cookie.stripped().to_string());
        response
    }

    pub fn header(&self, name: &str) -> Vec<&str> {
        self.headers.iter().filter(|(key, _)| key == name).map(|(_, value)| value.as_str()).collect()
    }

    pub fn cookie_with_attributes(&self) -> Option<Cookie<'_>> {
        let header = self.header("set-cookie").into_iter().rfind(|cookie| cookie.starts_with("id="))?;
        Some(Cookie::parse(header).expect("a valid cookie"))
    }

    /// Returns the cookie that a browser has after this response, if it had `old` before.
    pub fn cookie_or(&self, old: &str) -> String {
        match self.cookie.as_deref() {
            Some(REMOVAL) => String::new(),
            cookie => cookie.unwrap_or(old).to_owned(),
        }
    }
}

/// The configuration of a site's middleware. The methods of [`Site`] that set the fields explain them.
#[derive(Clone, Default)]
pub(super) struct Settings {
    pub ttl: Option<Ttl>,
    pub is_sliding: bool,
    pub is_plain: bool,
    pub is_by_hand: bool,
    pub has_own_manager: bool,
    pub key: Option<Key>,
}

/// The web application of one replica. Clones share one worker, which the first request creates.
#[derive(Clone)]
pub struct Site {
    pub adapter: Adapter,
    pub store: ClusterSessionStore,
    settings: Settings,
    worker: Rc<OnceCell<Worker>>,
}

impl Site {
    /// Uses this library's middleware with its defaults.
    pub fn new(adapter: Adapter, store: ClusterSessionStore) -> Self {
        Self { adapter, store, settings: Settings::default(), worker: Rc::default() }
    }

    fn with(&self, settings: Settings) -> Self {
        Self { settings, ..Self::new(self.adapter, self.store.clone()) }
    }

    /// Sessions and cookies last for `ttl` after their last change.
    pub fn with_ttl(&self, ttl: Ttl) -> Self {
        self.with(Settings { ttl: Some(ttl), is_sliding: false, ..self.settings.clone() })
    }

    /// Sessions and cookies last for `ttl` after their last request.
    pub fn sliding(&self, ttl: Ttl) -> Self {
        self.with(Settings { ttl: Some(ttl), is_sliding: true, ..self.settings.clone() })
    }

    /// Uses the framework's middleware alone. For `actix-session`, that is `store.middleware()`.
    pub fn plain(&self) -> Self {
        self.with(Settings { is_plain: true, ..self.settings.clone() })
    }

    /// Puts a `ClusterSessionLayer` around the layer of `tower-sessions`, instead of using `store.layer()`.
    /// With [`plain`](Self::plain), passes the store to `SessionMiddleware::builder` of `actix-session`.
    pub fn by_hand(&self) -> Self {
        self.with(Settings { is_by_hand: true, ..self.settings.clone() })
    }

    /// Replaces the layer of `tower-sessions` within `store.layer()`.
    pub fn with_own_manager(&self) -> Self {
        self.with(Settings { has_own_manager: true, ..self.settings.clone() })
    }

    /// Uses the application's own cookie key with `actix-session`.
    pub fn with_key(&self, key: &Key) -> Self {
        self.with(Settings { key: Some(key.clone()), ..self.settings.clone() })
    }

    /// Serves a request in the caller's task. An empty `cookie` is not sent.
    pub fn send(&self, script: &str, cookie: &str) -> PendingResponse {
        let worker = self.worker.get_or_init(|| match self.adapter {
            Adapter::Actix => actix::worker(&self.store, self.settings.clone()),
            Adapter::Tower => tower::worker(&self.store, &self.settings),
        });

        let script = Script { text: script.to_owned(), store: self.store.clone() };
        // Tokio would otherwise interrupt a request that has nothing to wait for.
        unconstrained(worker(script, cookie)).boxed_local()
    }

    /// Serves a request in a task of its own, as a connection does.
    pub fn spawn(&self, script: &str, cookie: &str) -> PendingResponse {
        let task = spawn(self.send(script, cookie));
        task.map(|response| response.expect("no panic")).boxed_local()
    }

    /// Loads the session now. The request then stays in flight until the caller awaits it.
    pub fn begin(&self, script: &str, cookie: &str) -> PendingResponse {
        let mut request = self.send(&format!("auth wait=1 {script}"), cookie);
        let first_poll = (&mut request).now_or_never();
        assert!(first_poll.is_none(), "the request has not loaded a session");
        request
    }
}
