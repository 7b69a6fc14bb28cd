//! The application of [`super::site`] for `actix-session`.

use actix_memberlist_services::session::{ClusterSessionMiddleware, ClusterSessionStore};
use actix_session::config::{PersistentSession, SessionMiddlewareBuilder, TtlExtensionPolicy};
use actix_session::{Session, SessionMiddleware};
use actix_web::cookie::Key;
use actix_web::dev::{Service, ServiceResponse};
use actix_web::test::{TestRequest, init_service};
use actix_web::{App, HttpMessage, HttpResponse, web};
use futures_util::FutureExt;
use memberlist_tests::campaign::spawn;
use memberlist_tests::ms;
use tokio::time::sleep;

use super::site::{OTHER_COOKIE, Response, Script, Settings, Worker};

async fn read_response(result: actix_web::Result<ServiceResponse>) -> Response {
    let response = result.map_or_else(|error| error.error_response(), HttpResponse::from);
    let status = response.status().as_u16();
    let headers = response.headers().iter();
    let headers = headers.map(|(name, value)| (name.to_string(), value.to_str().unwrap().into())).collect();
    let body = actix_web::body::to_bytes(response.into_body()).await.expect("a body");
    Response::new(status, headers, &body)
}

/// Turns an `App` into a [`Worker`]. This is a macro because actix-web does not export the type of the request.
macro_rules! serve {
    ($app:expr) => {{
        let service = init_service($app).now_or_never().expect("the application starts immediately");
        Box::new(move |script: Script, cookie: &str| {
            let mut request = TestRequest::post();
            if !cookie.is_empty() {
                request = request.insert_header(("cookie", cookie));
            }

            let request = request.to_request();
            request.extensions_mut().insert(script);
            service.call(request).then(read_response).boxed_local()
        })
    }};
}

type Builder = SessionMiddlewareBuilder<ClusterSessionStore>;

/// Applies the steps of a script. Returns the body of the response, or `None` for status 401.
async fn apply(session: Session, script: Script) -> Option<String> {
    let mut shown_field = "user";
    for step in script.steps() {
        match step {
            ("me" | "spawn" | "spawned-read" | "read" | "lazy" | "save" | "reload", _) => {}
            ("done" | "fail", _) => return Some(String::new()),
            ("remove", field) => _ = session.remove(field),
            ("end-all", _) => _ = script.store.end_all().await.unwrap(),
            (field @ ("user" | "cart"), value) => session.insert(field, value).unwrap(),
            ("show", field) => shown_field = field,
            ("renew", _) => session.renew(),
            ("clear", _) => session.clear(),
            ("logout", _) => session.purge(),
            ("end", user) => _ = script.store.end_where("user", user).await.unwrap(),
            ("spawned-end", user) => script.end_in_other_task(user).await,
            ("end-matching", user) => script.end_matching(user).await,
            ("wait", millis) => sleep(ms(millis.parse().unwrap())).await,
            ("auth", _) if session.get::<String>("user").unwrap().is_none() => return None,
            ("auth", _) => {}
            _ => panic!("unknown step {step:?}"),
        }
    }
    session.get(shown_field).unwrap()
}

async fn handle(session: Session, script: web::ReqData<Script>) -> HttpResponse {
    let is_spawned = script.has("spawn");
    let fails = script.has("fail");
    let work = apply(session, script.into_inner());
    let body = if is_spawned { spawn(work).await.unwrap() } else { work.await };
    if fails {
        return HttpResponse::InternalServerError().finish();
    }

    let mut response = if body.is_some() { HttpResponse::Ok() } else { HttpResponse::Unauthorized() };
    response.insert_header(("set-cookie", OTHER_COOKIE)).body(body.unwrap_or_default())
}

pub(super) fn worker(store: &ClusterSessionStore, settings: Settings) -> Worker {
    let configure = move |builder: Builder| {
        let Some(ttl) = settings.ttl else { return builder };
        let mut lifecycle = PersistentSession::default().session_ttl(ttl);
        if settings.is_sliding {
            lifecycle = lifecycle.session_ttl_extension_policy(TtlExtensionPolicy::OnEveryRequest);
        }
        builder.session_lifecycle(lifecycle)
    };

    let app = App::new().default_service(web::to(handle));
    if settings.is_plain {
        let builder = plain(store, settings.key, settings.is_by_hand);
        let middleware = configure(builder).build();
        return serve!(app.wrap(middleware));
    }

    let mut middleware = ClusterSessionMiddleware::new(store).configure(configure);
    if let Some(key) = settings.key {
        middleware = middleware.cookie_key(key);
    }
    serve!(app.wrap(middleware))
}

/// Returns the builder of the framework's own middleware.
fn plain(store: &ClusterSessionStore, key: Option<Key>, is_by_hand: bool) -> Builder {
    match key {
        _ if is_by_hand => {
            SessionMiddleware::builder(store.clone(), key.unwrap_or_else(|| Key::from(&[1; 64])))
        }
        Some(key) => store.middleware_with_key(key),
        None => store.middleware(),
    }
}
