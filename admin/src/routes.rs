//! The table of the admin routes, and the helpers that their handlers share.
//!
//! JSON responses include the time and the node's name. Error responses have an `error` field.

use std::time::SystemTime;

use actix_web::http::Method;
use actix_web::http::header::ALLOW;
use actix_web::web::{self, JsonConfig, ServiceConfig, to};
use actix_web::{HttpResponse, Resource, Route, guard};
use serde_json::{Value, json};

use crate::data::MAX_FILE;
use crate::page;
use crate::refused::Refused;
use crate::state::AdminState;

mod control;
mod data;
mod events;
mod health;
mod keys;
mod leave;
mod members;
mod raft;

/// Maximum size of a request body, in bytes.
const MAX_BODY_SIZE: usize = 64 << 10;

/// The result of a route's handler.
type RouteResult = Result<HttpResponse, Refused>;

/// Returns the size limit for the body of a request to `path`.
pub(crate) fn max_body_size(path: &str) -> usize {
    if path.ends_with("/import") { MAX_FILE } else { MAX_BODY_SIZE }
}

/// Registers the unauthenticated routes, which reveal nothing about the cluster.
pub(crate) fn register_unauthenticated(routes: &mut ServiceConfig) {
    routes
        .service(path("", "GET, HEAD", to(page::serve)))
        .service(path("/", "GET, HEAD", to(page::serve)))
        .service(path("/livez", "GET, HEAD", to(health::livez)))
        .service(path("/readyz", "GET, HEAD", to(health::readyz)));
}

/// Returns the routes for Kubernetes probes and Prometheus.
pub(crate) fn monitoring() -> [Resource; 3] {
    [
        path("/livez", "GET, HEAD", to(health::livez)),
        path("/readyz", "GET, HEAD", to(health::readyz)),
        path("/metrics", "GET, HEAD", to(health::metrics)),
    ]
}

/// Registers the routes that require authorization.
pub(crate) fn register_guarded(routes: &mut ServiceConfig) {
    let json_config = JsonConfig::default()
        .limit(MAX_BODY_SIZE)
        .error_handler(|error, _| Refused::bad_request(error).into());

    routes
        .app_data(json_config)
        .service(path("/metrics", "GET, HEAD", to(health::metrics)))
        .service(path("/v1/info", "GET", to(health::info)))
        .service(path("/v1/members", "GET", to(members::list)))
        .service(path("/v1/members/{name}", "GET", to(members::show)))
        .service(path("/v1/members/{name}/why", "GET", to(members::why)))
        .service(path("/v1/members/{name}/rtt", "GET", to(members::rtt)))
        .service(path("/v1/events", "GET", to(events::events)))
        .service(path("/v1/logs", "GET", to(events::logs)))
        .service(path("/v1/doctor", "GET", to(health::doctor)))
        .service(path("/v1/join", "POST", to(control::join)))
        .service(path("/v1/bootstrap", "POST", to(control::bootstrap)))
        .service(path("/v1/leave", "POST", to(leave::leave)))
        .service(path("/v1/force-leave", "POST", to(control::force_leave)))
        .service(path("/v1/drain", "POST", to(control::drain)))
        .service(path("/v1/tags", "POST", to(control::tags)))
        .service(path("/v1/raft", "GET", to(raft::status)))
        .service(path("/v1/raft/voters", "POST", to(raft::change)))
        .service(path("/v1/keys", "GET", to(keys::list)))
        .service(path("/v1/keys/install", "POST", to(keys::install)))
        .service(path("/v1/keys/use", "POST", to(keys::use_key)))
        .service(path("/v1/keys/remove", "POST", to(keys::remove)))
        .service(path("/v1/keys/rotate", "POST", to(keys::rotate)))
        .service(path("/v1/label", "POST", to(keys::label)))
        .service(path("/v1/maps", "GET", to(data::maps)))
        .service(path("/v1/maps/{name}", "GET", to(data::entries)))
        .service(path("/v1/maps/{name}/set", "POST", to(data::set)))
        .service(path("/v1/maps/{name}/delete", "POST", to(data::delete)))
        .service(path("/v1/maps/{name}/export", "GET", to(data::export)))
        .service(path("/v1/maps/{name}/import", "POST", to(data::import)))
        .service(path("/v1/jobs", "GET", to(data::jobs)))
        .service(path("/v1/jobs/{name}/run", "POST", to(data::run_job)))
        .service(path("/v1/jobs/{name}/pause", "POST", to(data::pause_job)))
        .service(path("/v1/jobs/{name}/resume", "POST", to(data::resume_job)))
        .service(path("/v1/sessions", "GET", to(data::sessions)))
        .service(path("/v1/sessions/end", "POST", to(data::end_sessions)))
        .service(path("/v1/sessions/end-all", "POST", to(data::end_all_sessions)))
        .service(path("/v1/rate-limits", "GET", to(data::rate_limiters)))
        .service(path("/v1/rate-limits/{name}", "GET", to(data::rate_limit)))
        .service(path("/v1/rate-limits/{name}/reset", "POST", to(data::reset_rate_limit)))
        .service(path("/v1/actors", "GET", to(data::actors)))
        .service(path("/v1/actors/{name}", "GET", to(data::owner)))
        .service(path("/v1/actors/{name}/delete", "POST", to(data::delete_state)))
        .service(path("/v1/topics", "GET", to(data::topics)));
}

/// Returns a resource that serves `route` for the given comma-separated methods.
fn path(pattern: &str, methods: &'static str, route: Route) -> Resource {
    let has_allowed_method = guard::fn_guard(move |request| {
        let method = &request.head().method;
        methods.split(", ").any(|allowed| method == allowed)
    });
    let fallback = to(move |method| async move { list_allowed_methods(&method, methods) });
    web::resource(pattern).route(route.guard(has_allowed_method)).default_service(fallback)
}

/// Responds to an unsupported method, or to `OPTIONS`, with the list of allowed methods.
fn list_allowed_methods(method: &Method, methods: &str) -> HttpResponse {
    let allow_header = (ALLOW, format!("{methods}, OPTIONS"));
    if method == Method::OPTIONS {
        return HttpResponse::NoContent().insert_header(allow_header).finish();
    }

    let message = format!("method {method} is not allowed (allowed: {methods})");
    HttpResponse::MethodNotAllowed().insert_header(allow_header).json(json!({ "error": message }))
}

/// Adds the current time and the node's name to a JSON response object.
fn with_time_and_node(admin: &AdminState, mut object: Value) -> Value {
    object["time"] = humantime::format_rfc3339_millis(SystemTime::now()).to_string().into();
    object["node"] = admin.node.view().local().name().into();
    object
}

/// Responds with status 200 and a JSON object, to which it adds the time and the node's name.
fn respond(admin: &AdminState, object: Value) -> RouteResult {
    let body = with_time_and_node(admin, object);
    Ok(HttpResponse::Ok().json(body))
}
