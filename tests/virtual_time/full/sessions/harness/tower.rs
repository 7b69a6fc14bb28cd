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
use tower_sessions::{Expiry, Session, SessionManagerLayer, SessionStore, session_store};

use super::site::{OTHER_COOKIE, Response, Script, Settings, Worker};

/// Applies the steps of a script. Returns the body of the response, or `None` for status 401.
async fn apply(session: Session, script: Script) -> Result<Option<String>, Error> {
    let mut shown_field = "user";
    for step in script.steps() {
        match step {
            ("auth", _) if session.get_value("user").await?.is_none() => return Ok(None),
            ("me" | "spawn" | "spawned-read" | "read" | "lazy" | "auth", _) => {}
            (field @ ("user" | "cart"), value) => session.insert(field, value).await?,
            ("done", _) => return Ok(Some(String::new())),
            ("fail", _) => return Err(session_store::Error::Backend("the handler has failed".into()).into()),
            ("remove", field) => _ = session.remove_value(field).await?,
            ("save", _) => session.save().await?,
            ("reload", _) => session.load().await?,
            ("peek", id) => {
                let record = script.store.load(&id.parse().unwrap()).await?;
                return Ok(Some(record.is_some().to_string()));
            }
            ("end-all", _) => _ = script.store.end_all().await.unwrap(),
            ("show", field) => shown_field = field,
            ("renew", _) => session.cycle_id().await?,
            ("clear", _) => session.clear().await,
            ("logout", _) => session.flush().await?,
            ("end", user) => _ = script.store.end_where("user", user).await.unwrap(),
            ("spawned-end", user) => script.end_in_other_task(user).await,
            ("end-matching", user) => script.end_matching(user).await,
            ("wait", millis) => sleep(ms(millis.parse().unwrap())).await,
            _ => panic!("unknown step {step:?}"),
        }
    }
    session.get(shown_field).await
}

async fn read_and_apply(session: Session, script: Script) -> Result<Option<String>, Error> {
    if !script.has("lazy") {
        session.get_value("user").await?;
    }
    apply(session, script).await
}

/// Performs the reads that precede the handler, and then runs the handler in the task that the script selects.
async fn run(session: Session, script: Script) -> Result<Option<String>, Error> {
    // A layer for authentication reads the session before the handler runs.
    if script.has("read") {
        session.get_value("user").await?;
    }

    if script.has("spawned-read") {
        let session = session.clone();
        spawn(async move { session.get_value("user").await }).await.unwrap()?;
    }

    let is_spawned = script.has("spawn");
    let work = read_and_apply(session, script);
    if is_spawned { spawn(work).await.unwrap() } else { work.await }
}

async fn handle(session: Session, Extension(script): Extension<Script>) -> impl IntoResponse {
    let (status, body) = match run(session, script).await {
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
    let body = to_bytes(body, usize::MAX).await.expect("a body");
    Response::new(head.status.as_u16(), headers, &body)
}

fn router(store: &ClusterSessionStore, settings: &Settings) -> Router {
    let configure = |sessions: SessionManagerLayer<ClusterSessionStore>| match settings.ttl {
        Some(ttl) => sessions.with_expiry(Expiry::OnInactivity(ttl)).with_always_save(settings.is_sliding),
        None => sessions,
    };
    let new_manager = || configure(SessionManagerLayer::new(store.clone()));

    let routes = Router::new().fallback(handle);
    if settings.has_own_manager {
        routes.layer(store.layer().map(|_| new_manager()))
    } else if settings.is_plain {
        routes.layer(new_manager())
    } else if settings.is_by_hand {
        routes.layer(new_manager()).layer(ClusterSessionLayer::new(store))
    } else {
        routes.layer(store.layer().map(configure))
    }
}

pub(super) fn worker(store: &ClusterSessionStore, settings: &Settings) -> Worker {
    let router = router(store, settings);
    Box::new(move |script, cookie| {
        let mut request = Request::post("/").extension(script);
        if !cookie.is_empty() {
            request = request.header("cookie", cookie);
        }

        let request = request.body(Body::empty()).unwrap();
        serve(router.clone(), request).boxed_local()
    })
}
