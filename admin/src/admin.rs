//! The handle by which an application mounts the routes.

use std::fmt;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use actix_memberlist::{Cluster, Stopped};
use actix_web::body::BoxBody;
use actix_web::dev::{HttpServiceFactory, ServiceRequest, ServiceResponse};
use actix_web::http::StatusCode;
use actix_web::http::header::CONTENT_LENGTH;
use actix_web::middleware::{Next, from_fn};
use actix_web::{Error, ResponseError, web};
use tokio::sync::{Notify, Semaphore};

use crate::access::Access;
use crate::exporter::Exporter;
use crate::logs::LogLines;
use crate::refused::Refused;
use crate::state::AdminState;
use crate::{history, reports, routes};

/// How many event streams may be open at once.
const STREAMS: usize = 32;

/// How many requests may be under way at once, event streams excepted.
const REQUESTS: usize = 64;

/// The routes by which operators, and the program `memberlist`, query and change a node.
///
/// ```no_run
/// use actix_memberlist::Cluster;
/// use actix_memberlist_admin::{Access, Admin};
/// use actix_web::{App, HttpServer};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let node = Cluster::builder("a").start().await?;
/// let (admin, access) = (Admin::new(&node)?, Access::Token(std::env::var("ADMIN_TOKEN")?.parse()?));
/// let app = move || App::new().service(admin.scope("/cluster", access.clone()));
/// HttpServer::new(app).bind("127.0.0.1:8080")?.run().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Admin(Arc<AdminState>);

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Admin").field(&self.0.node).finish()
    }
}

impl Admin {
    /// Creates the routes of a node. Call this in an actix system that runs as long as the routes
    /// are used, such as that of `#[actix_web::main]`. The node then also answers requests from the
    /// routes of other members.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn new(node: &Cluster) -> Result<Self, Stopped> {
        let state = Arc::new(AdminState {
            node: node.clone(),
            exporter: Exporter::new(),
            history: history::record(node)?,
            streams: [(); 2].map(|()| Arc::new(Semaphore::new(STREAMS))),
            requests: Semaphore::new(REQUESTS),
            left: Notify::new(),
            logs: OnceLock::new(),
            lately: Mutex::default(),
            hosts: Mutex::default(),
        });
        reports::serve(&state)?;
        Ok(Self(state))
    }

    /// Serves the program's log by the routes, too.
    #[must_use]
    pub fn with_logs(self, lines: &LogLines) -> Self {
        let _ = self.0.logs.set(lines.clone());
        self
    }

    /// Accepts requests of browsers by this host name, such as `ops.example.com`, over plain HTTP
    /// and with [`Access::Anybody`]. If any public name were accepted, a page of another site could
    /// send requests in a visitor's place (DNS rebinding).
    #[must_use]
    pub fn with_host(self, name: &str) -> Self {
        self.0.hosts.lock().unwrap_or_else(PoisonError::into_inner).push(name.to_owned());
        self
    }

    /// The routes below `path`, for [`App::service`](actix_web::App::service).
    pub fn scope(&self, path: &str, access: Access) -> impl HttpServiceFactory + use<> {
        let (state, let_in) = (self.0.clone(), access.clone());
        let check = move |request, next| check(state.clone(), let_in.clone(), request, next);
        // The first route that matches is taken. So each request to a path that is not open is
        // checked, whether the path exists or not.
        web::scope(path)
            .app_data(web::Data::from(self.0.clone()))
            .app_data(web::Data::new(access))
            .configure(routes::open)
            .service(web::scope("").configure(routes::guarded).wrap(from_fn(check)))
    }

    /// `/livez`, `/readyz` and `/metrics` alone, for [`App::service`](actix_web::App::service). They answer
    /// anybody, and change nothing. The metrics name members that are in trouble.
    pub fn probes_and_metrics(&self) -> impl HttpServiceFactory + use<> {
        let (state, access) = (web::Data::from(self.0.clone()), web::Data::new(Access::Nobody));
        Vec::from(routes::monitoring().map(|route| route.app_data(state.clone()).app_data(access.clone())))
    }

    /// Waits until an operator has asked the node to leave, and it has.
    pub async fn left(&self) {
        self.0.left.notified().await;
    }
}

/// Passes a request on to its route, or refuses it.
async fn check(
    admin: Arc<AdminState>,
    access: Access,
    request: ServiceRequest,
    next: Next<BoxBody>,
) -> Result<ServiceResponse<BoxBody>, Error> {
    let length = request.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    if length.is_some_and(|length: usize| length > routes::MAX_BODY) {
        let why = format!("a body has {} bytes at most", routes::MAX_BODY);
        return Ok(request.into_response(Refused(StatusCode::PAYLOAD_TOO_LARGE, why).error_response()));
    }
    let turn = admin.requests.try_acquire().map_err(|_| Refused::busy("requests"));
    match access.check(request.request(), &admin).and(turn) {
        Ok(_turn) => next.call(request).await,
        Err(refused) => Ok(request.into_response(refused.error_response())),
    }
}
