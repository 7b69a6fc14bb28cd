//! The handle that an application uses to mount the admin routes, and the middleware that guards them.

use std::sync::{Arc, Mutex, OnceLock};
use std::{fmt, io};

use actix::System;
use actix_memberlist::internal::{lock, start_system, stopped};
use actix_memberlist::{Cluster, Stopped};
use actix_web::body::BoxBody;
use actix_web::dev::{HttpServiceFactory, ServiceRequest, ServiceResponse};
use actix_web::http::header::CONTENT_LENGTH;
use actix_web::middleware::{Next, from_fn};
use actix_web::{Error, ResponseError, web};
use tokio::sync::{Notify, Semaphore};

use crate::access::Access;
use crate::data::{self, ClusterData};
use crate::exporter::Exporter;
use crate::logs::LogLines;
use crate::refused::Refused;
use crate::state::{AdminState, StreamPermits};
use crate::{history, reports, routes};

/// Maximum number of concurrent event streams. The limit applies separately to trusted Unix socket clients
/// and to all other clients.
const MAX_STREAMS: usize = 32;

/// Maximum number of requests in flight, excluding event streams.
const MAX_REQUESTS: usize = 64;

/// HTTP routes that let operators and the `memberlist` CLI query and change a node.
///
/// Most applications start an [`AdminServer`](crate::AdminServer), and get this handle from
/// [`AdminServer::admin`](crate::AdminServer::admin). Create an `Admin` yourself only if the routes must be part
/// of your own actix-web server, for example behind its authentication:
///
/// ```no_run
/// use actix_memberlist::ClusterBuilder;
/// use actix_memberlist_admin::{Access, Admin};
/// use actix_web::{App, HttpServer};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let node = ClusterBuilder::from_env()?.start().await?;
/// let admin = Admin::new(&node)?;
/// let access = Access::Token(std::env::var("ADMIN_TOKEN")?.parse()?);
/// let app = move || App::new().service(admin.scope("/cluster", access.clone()));
/// HttpServer::new(app).bind("127.0.0.1:8080")?.run().await?;
/// # Ok(())
/// # }
/// ```
///
/// The CLI then needs the address and the token:
///
/// ```sh
/// MEMBERLIST_TOKEN=$ADMIN_TOKEN memberlist --url http://127.0.0.1:8080/cluster members
/// ```
///
/// # The leave command
///
/// In a graceful shutdown, routes on the application's own server stop before the node leaves. `memberlist leave`
/// therefore returns as soon as the shutdown has begun, and the route responds with status 202. With an
/// `AdminServer`, the command waits for the leave.
///
/// An application that runs no [`GracefulShutdown`](actix_memberlist::GracefulShutdown) keeps running outside the
/// cluster. It should exit when [`left`](Self::left) returns.
#[derive(Clone)]
pub struct Admin {
    state: Arc<AdminState>,
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Admin").field(&self.state.node).finish()
    }
}

impl Admin {
    /// Creates the admin routes for a node. The node also starts to respond to the admin queries of its peers.
    ///
    /// In an actix system, the queries are answered on the current arbiter, which must run for as long as the routes
    /// are used. In any other runtime, they are answered on a new thread.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped. The same error is returned if the thread cannot be started, and
    /// the log then has the cause.
    pub fn new(node: &Cluster) -> Result<Self, Stopped> {
        if System::is_registered() {
            return Self::create(node);
        }

        let node = node.clone();
        let started = start_system("admin", move || {
            let admin = Self::create(&node);
            let run_until = stopped(&node);
            (admin, run_until)
        });
        match started {
            Ok(admin) => admin,
            Err(error) => {
                tracing::error!(%error, "cannot start the thread of the admin routes");
                Err(Stopped)
            }
        }
    }

    /// Creates the routes, and starts their actors on the current arbiter.
    pub(crate) fn create(node: &Cluster) -> Result<Self, Stopped> {
        let state = Arc::new(AdminState {
            node: node.clone(),
            data: ClusterData::new(node),
            exporter: Exporter::new(),
            history: history::record(node)?,
            stream_permits: StreamPermits::new(MAX_STREAMS),
            request_permits: Semaphore::new(MAX_REQUESTS),
            import_permit: Semaphore::new(1),
            left: Notify::new(),
            shutdown_requested: Notify::new(),
            save_tags: OnceLock::new(),
            logs: OnceLock::new(),
            recent: Mutex::default(),
            onsets: Mutex::default(),
            allowed_hosts: Mutex::default(),
        });

        reports::serve(&state)?;
        data::serve(node)?;
        Ok(Self { state })
    }

    /// Returns the handle that exposes maps and sessions to operators, and that has a method for each command about
    /// the application's data.
    pub fn data(&self) -> &ClusterData {
        &self.state.data
    }

    /// Exposes the application's log through the routes, for `memberlist monitor` and `memberlist doctor`.
    /// `memberlist debug` then includes recent log lines too.
    #[must_use]
    pub fn with_logs(self, lines: &LogLines) -> Self {
        let _ = self.state.logs.set(lines.clone());
        self
    }

    /// Calls `save` after `memberlist tags` or `memberlist drain` has changed the node's tags, so that the
    /// application can persist the tags across restarts.
    ///
    /// `save` runs on a thread that may block. Calls can overlap, so read `node.view().local().tags()` while
    /// you hold the lock that protects your storage. If `save` fails, the change stays in effect, and the
    /// request fails with status 507 and the error's message.
    #[must_use]
    pub fn with_saved_tags(self, save: impl Fn(&Cluster) -> io::Result<()> + Send + Sync + 'static) -> Self {
        let _ = self.state.save_tags.set(Arc::new(save));
        self
    }

    /// Allows browsers to use this host name, such as `ops.example.com`, over plain HTTP with
    /// [`Access::Anybody`].
    ///
    /// Other public host names are rejected, because another site could use DNS rebinding to send requests
    /// through a visitor's browser.
    #[must_use]
    pub fn with_host(self, name: &str) -> Self {
        lock(&self.state.allowed_hosts).push(name.to_owned());
        self
    }

    /// Returns the routes mounted under `path`. Pass the result to [`App::service`](actix_web::App::service).
    pub fn scope(&self, path: &str, access: Access) -> impl HttpServiceFactory + use<> {
        let state = self.state.clone();
        let policy = access.clone();
        let middleware = from_fn(move |request, next| guard(state.clone(), policy.clone(), request, next));
        let guarded_routes = web::scope("").configure(routes::register_guarded).wrap(middleware);

        // The first matching route wins. Every request that does not match an unauthenticated route is
        // therefore checked, even if its path does not exist.
        web::scope(path)
            .app_data(web::Data::from(self.state.clone()))
            .app_data(web::Data::new(access))
            .configure(routes::register_unauthenticated)
            .service(guarded_routes)
    }

    /// Returns only `/livez`, `/readyz` and `/metrics`. Pass the result to
    /// [`App::service`](actix_web::App::service).
    ///
    /// These routes are read-only and require no authentication. Note that the metrics include the names of
    /// unhealthy members.
    pub fn probes_and_metrics(&self) -> impl HttpServiceFactory + use<> {
        let state = web::Data::from(self.state.clone());
        // With this policy, `/readyz` omits its details unless the connection is trusted.
        let access = web::Data::new(Access::Nobody);
        let resources =
            routes::monitoring().map(|route| route.app_data(state.clone()).app_data(access.clone()));
        Vec::from(resources)
    }

    /// Waits until the node has left the cluster at an operator's request.
    ///
    /// An application that runs a [`GracefulShutdown`](actix_memberlist::GracefulShutdown) does not need this method,
    /// because the request begins that shutdown. This method then returns at the end of the shutdown.
    pub async fn left(&self) {
        // The notification arrives when the shutdown begins, but is awaited last. Otherwise, a call that is cancelled
        // before the node has stopped would consume it.
        let shut_down = async {
            stopped(&self.state.node).await;
            self.state.shutdown_requested.notified().await;
        };
        tokio::select! {
            () = self.state.left.notified() => {}
            () = shut_down => {}
        }
    }
}

/// Middleware that guards the admin routes. It passes a request on only if the client is authorized and the
/// concurrency limit allows another request.
async fn guard(
    admin: Arc<AdminState>,
    access: Access,
    request: ServiceRequest,
    next: Next<BoxBody>,
) -> Result<ServiceResponse<BoxBody>, Error> {
    let max_size = routes::max_body_size(request.path());
    if content_length(&request).is_some_and(|length| length > max_size) {
        let refused = Refused::too_large(max_size);
        return Ok(request.into_response(refused.error_response()));
    }

    let permit = admin.request_permits.try_acquire().map_err(|_| Refused::busy("requests"));
    let authorized = access.check(request.request(), &admin);
    // An authorization error takes precedence. The permit is held until the handler has responded.
    match authorized.and(permit) {
        Ok(_permit) => next.call(request).await,
        Err(refused) => Ok(request.into_response(refused.error_response())),
    }
}

fn content_length(request: &ServiceRequest) -> Option<usize> {
    let header = request.headers().get(CONTENT_LENGTH)?;
    header.to_str().ok()?.parse().ok()
}
