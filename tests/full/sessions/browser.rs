//! Requests to a small application behind the real middleware.

use std::time::Duration;

use actix_memberlist_services::session::ClusterSessionStore;
use actix_session::Session;
use actix_session::config::SessionMiddlewareBuilder;
use actix_web::cookie::Cookie;
use actix_web::dev::{Service, ServiceResponse};
use actix_web::http::StatusCode;
use actix_web::{App, HttpResponse, test, web};
use memberlist_tests::campaign::spawn;
use serde::Deserialize;
use tokio::task::JoinHandle;
use tokio::time::sleep;

pub type Middleware = SessionMiddlewareBuilder<ClusterSessionStore>;

#[derive(Debug)]
pub struct Response {
    pub status: StatusCode,
    pub cookie: Option<Cookie<'static>>,
    pub body: String,
}

#[derive(Deserialize)]
struct Query {
    #[serde(default)]
    user: String,
    /// The time between the load of the session and its change.
    #[serde(default)]
    delay_ms: u64,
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
    match session.get::<String>("user").expect("a string") {
        Some(user) => HttpResponse::Ok().body(user),
        None => HttpResponse::Unauthorized().finish(),
    }
}

/// Starts a worker, and returns a function that handles one request in the caller's task.
pub async fn worker(middleware: Middleware) -> impl AsyncFn(&str, Option<&Cookie<'static>>) -> Response {
    let app = App::new().wrap(middleware.build()).route("/{action}", web::post().to(handle));
    let service = test::init_service(app).await;
    async move |uri, cookie| {
        let request = test::TestRequest::post().uri(uri);
        let request = cookie.into_iter().fold(request, |request, cookie| request.cookie(cookie.clone()));
        match service.call(request.to_request()).await {
            Ok(response) => read(response).await,
            Err(error) => {
                Response { status: error.error_response().status(), cookie: None, body: error.to_string() }
            }
        }
    }
}

async fn read(response: ServiceResponse) -> Response {
    let (status, cookie) = (response.status(), response.response().cookies().next().map(Cookie::into_owned));
    let body = String::from_utf8(test::read_body(response).await.to_vec()).expect("text");
    Response { status, cookie, body }
}

/// Sends a request in a task of its own, as a connection does.
pub fn spawn_request(
    middleware: Middleware,
    uri: &str,
    cookie: Option<&Cookie<'static>>,
) -> JoinHandle<Response> {
    let (uri, cookie) = (uri.to_owned(), cookie.cloned());
    spawn(async move { worker(middleware).await(&uri, cookie.as_ref()).await })
}

pub async fn request(store: &ClusterSessionStore, uri: &str, cookie: &Cookie<'static>) -> Response {
    spawn_request(store.middleware(), uri, Some(cookie)).await.expect("no panic")
}

pub async fn login(store: &ClusterSessionStore, user: &str) -> Cookie<'static> {
    let response = spawn_request(store.middleware(), &format!("/login?user={user}"), None).await;
    response.expect("no panic").cookie.expect("a login sets a cookie")
}

/// Returns the user that a cookie identifies.
pub async fn user(store: &ClusterSessionStore, cookie: &Cookie<'static>) -> Option<String> {
    let response = request(store, "/me", cookie).await;
    assert!(!response.status.is_server_error(), "{response:?}");
    response.status.is_success().then_some(response.body)
}

/// Returns the users that a cookie identifies on each of the replicas, or `-`, separated by spaces.
pub async fn users(stores: &[ClusterSessionStore], cookie: &Cookie<'static>) -> String {
    let mut users = Vec::new();
    for store in stores {
        users.push(user(store, cookie).await.unwrap_or_else(|| "-".to_owned()));
    }
    users.join(" ")
}
