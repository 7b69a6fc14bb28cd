//! Requests to a small application behind the real middleware.

use std::rc::Rc;
use std::time::Duration;

use actix_memberlist_services::session::{ClusterSessionMiddleware, ClusterSessionStore};
use actix_session::Session;
use actix_session::config::SessionMiddlewareBuilder;
use actix_web::cookie::Cookie;
use actix_web::dev::{Service, ServiceResponse};
use actix_web::http::StatusCode;
use actix_web::http::header::RETRY_AFTER;
use actix_web::test::TestRequest;
use actix_web::{App, HttpResponse, test, web};
use futures_util::future::LocalBoxFuture;
use memberlist_tests::campaign::spawn;
use serde::Deserialize;
use tokio::task::JoinHandle;
use tokio::time::sleep;

pub enum Middleware {
    Plain(SessionMiddlewareBuilder<ClusterSessionStore>),
    Own(ClusterSessionMiddleware),
}

impl From<SessionMiddlewareBuilder<ClusterSessionStore>> for Middleware {
    fn from(builder: SessionMiddlewareBuilder<ClusterSessionStore>) -> Self {
        Self::Plain(builder)
    }
}

impl From<ClusterSessionMiddleware> for Middleware {
    fn from(middleware: ClusterSessionMiddleware) -> Self {
        Self::Own(middleware)
    }
}

/// A replica that a browser can use. A bare store has the plain middleware of `actix-session`.
pub trait Front {
    fn middleware(&self) -> Middleware;
}

impl Front for ClusterSessionStore {
    fn middleware(&self) -> Middleware {
        Self::middleware(self).into()
    }
}

/// A store behind a `ClusterSessionMiddleware`.
pub struct Own(pub ClusterSessionStore);

impl Front for Own {
    fn middleware(&self) -> Middleware {
        ClusterSessionMiddleware::new(&self.0).into()
    }
}

#[derive(Debug)]
pub struct Response {
    pub status: StatusCode,
    pub cookie: Option<Cookie<'static>>,
    /// The names of the cookies other than the session's.
    pub other_cookies: Vec<String>,
    pub has_retry_after: bool,
    pub body: String,
}

#[derive(Deserialize)]
struct Query {
    #[serde(default)]
    user: String,
    /// The time between the load of the session and its change.
    #[serde(default)]
    delay_ms: u64,
    /// The value of a cookie that the application sets.
    theme: Option<String>,
}

/// Applies `/login`, `/rename`, `/renew` or `/logout`, and returns the user. `/me` changes nothing.
async fn handle(session: Session, action: web::Path<String>, query: web::Query<Query>) -> HttpResponse {
    if query.delay_ms > 0 {
        sleep(Duration::from_millis(query.delay_ms)).await;
    }
    match action.as_str() {
        "login" => {
            session.renew();
            session.insert("user", &query.user).expect("a string");
        }
        "rename" => session.insert("user", &query.user).expect("a string"),
        "renew" => session.renew(),
        "logout" => session.purge(),
        other => assert_eq!(other, "me"),
    }
    let user = session.get::<String>("user").expect("a string");
    let mut response = if user.is_some() { HttpResponse::Ok() } else { HttpResponse::Unauthorized() };
    if let Some(theme) = &query.theme {
        response.cookie(Cookie::new("theme", theme));
    }
    response.body(user.unwrap_or_default())
}

/// Handles requests in the caller's task.
#[derive(Clone)]
pub struct Worker(Rc<dyn Fn(TestRequest) -> LocalBoxFuture<'static, actix_web::Result<ServiceResponse>>>);

pub async fn worker(middleware: impl Into<Middleware>) -> Worker {
    let app = App::new().route("/{action}", web::post().to(handle));
    match middleware.into() {
        Middleware::Plain(builder) => {
            let service = test::init_service(app.wrap(builder.build())).await;
            Worker(Rc::new(move |request| Box::pin(service.call(request.to_request()))))
        }
        Middleware::Own(middleware) => {
            let service = test::init_service(app.wrap(middleware)).await;
            Worker(Rc::new(move |request| Box::pin(service.call(request.to_request()))))
        }
    }
}

impl Worker {
    pub async fn send(&self, uri: &str, cookie: Option<&Cookie<'static>>) -> Response {
        let request = TestRequest::post().uri(uri);
        let request = cookie.into_iter().fold(request, |request, cookie| request.cookie(cookie.clone()));
        let response = self.0(request).await.map_or_else(|error| error.error_response(), HttpResponse::from);
        let (mut cookies, others): (Vec<_>, Vec<_>) =
            response.cookies().map(Cookie::into_owned).partition(|cookie| cookie.name() == "id");
        Response {
            status: response.status(),
            cookie: cookies.pop(),
            other_cookies: others.iter().map(|cookie| cookie.name().to_owned()).collect(),
            has_retry_after: response.headers().contains_key(RETRY_AFTER),
            body: String::from_utf8(
                actix_web::body::to_bytes(response.into_body()).await.expect("a body").into(),
            )
            .expect("text"),
        }
    }
}

/// Sends a request in a task of its own, as a connection does.
pub fn spawn_request(
    middleware: impl Into<Middleware>,
    uri: &str,
    cookie: Option<&Cookie<'static>>,
) -> JoinHandle<Response> {
    let (middleware, uri, cookie) = (middleware.into(), uri.to_owned(), cookie.cloned());
    spawn(async move { worker(middleware).await.send(&uri, cookie.as_ref()).await })
}

pub async fn request(store: &impl Front, uri: &str, cookie: &Cookie<'static>) -> Response {
    spawn_request(store.middleware(), uri, Some(cookie)).await.expect("no panic")
}

pub async fn login(store: &impl Front, user: &str) -> Cookie<'static> {
    let response = spawn_request(store.middleware(), &format!("/login?user={user}"), None).await;
    response.expect("no panic").cookie.expect("a login sets a cookie")
}

/// Returns the user that a cookie identifies.
pub async fn user(store: &impl Front, cookie: &Cookie<'static>) -> Option<String> {
    let response = request(store, "/me", cookie).await;
    assert!(!response.status.is_server_error(), "{response:?}");
    response.status.is_success().then_some(response.body)
}

/// Returns the users that a cookie identifies on each of the replicas, or `-`, separated by spaces.
pub async fn users(stores: &[impl Front], cookie: &Cookie<'static>) -> String {
    let mut users = Vec::new();
    for store in stores {
        users.push(user(store, cookie).await.unwrap_or_else(|| "-".to_owned()));
    }
    users.join(" ")
}
