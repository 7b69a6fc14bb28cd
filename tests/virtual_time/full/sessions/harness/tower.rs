//! The application of [`super::site`] for `tower-sessions`.

use actix_memberlist_services::session::ClusterSessionStore;
use actix_memberlist_services::session::tower_sessions_0_15::ClusterSessionLayer;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use axum::response::IntoResponse;
use axum::{Extension, Router};
use futures_util::FutureExt;
use memberlist_tests::campaign::spawn;
use memberlist_tests::ms;
use tokio::time::sleep;
use tower::ServiceExt;
use tower_sessions::session::Error;
use tower_sessions::{Expiry, Session, SessionManagerLayer};

use super::site::{OTHER_COOKIE, Response, Script, Settings, Worker};

async fn apply(session: Session, script: Script) -> Result<Option<String>, Error> {
    let mut shown = "user";
    for step in script.steps() {
        match step {
            ("auth", _) if session.get_value("user").await?.is_none() => return Ok(None),
            ("me" | "spawn" | "lazy" | "auth", _) => {}
            (field @ ("user" | "cart"), value) => session.insert(field, value).await?,
            ("show", field) => shown = field,
            ("renew", _) => session.cycle_id().await?,
            ("clear", _) => session.clear().await,
            ("logout", _) => session.flush().await?,
            ("end", user) => _ = script.store.end_where("user", user).await.unwrap(),
            ("end-matching", user) => script.end_matching(user).await,
            ("wait", time) => sleep(ms(time.parse().unwrap())).await,
            _ => panic!("unknown step {step:?}"),
        }
    }
    session.get(shown).await
}

async fn load_and_apply(session: Session, script: Script) -> Result<Option<String>, Error> {
    // A layer for authentication reads the session before the handler runs.
    if !script.text.starts_with("lazy") {
        session.get_value("user").await?;
    }

    let is_spawned = script.text.starts_with("spawn");
    let work = apply(session, script);
    if is_spawned { spawn(work).await.unwrap() } else { work.await }
}

async fn handle(session: Session, Extension(script): Extension<Script>) -> impl IntoResponse {
    let (status, body) = match load_and_apply(session, script).await {
        Ok(Some(body)) => (StatusCode::OK, body),
        Ok(None) => (StatusCode::UNAUTHORIZED, String::new()),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    };
    (status, [("set-cookie", OTHER_COOKIE)], body)
}

async fn serve(router: Router, request: Request<Body>) -> Response {
    let (head, body) = router.oneshot(request).await.unwrap().into_parts();
    let headers = head.headers.iter();
    let headers = headers.map(|(name, value)| (name.to_string(), value.to_str().unwrap().into())).collect();
    Response::new(head.status.as_u16(), headers, &to_bytes(body, usize::MAX).await.expect("a body"))
}

pub(super) fn worker(store: &ClusterSessionStore, settings: &Settings) -> Worker {
    let mut sessions = SessionManagerLayer::new(store.clone()).with_always_save(settings.is_sliding);
    if let Some(ttl) = settings.ttl {
        sessions = sessions.with_expiry(Expiry::OnInactivity(ttl));
    }

    let mut router = Router::new().fallback(handle).layer(sessions);
    if !settings.is_plain {
        router = router.layer(ClusterSessionLayer::new(store));
    }

    Box::new(move |script, cookie| {
        let mut request = Request::post("/").extension(script);
        if !cookie.is_empty() {
            request = request.header("cookie", cookie);
        }
        serve(router.clone(), request.body(Body::empty()).unwrap()).boxed_local()
    })
}
