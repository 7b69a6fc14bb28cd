//! The server that lets the `memberlist` CLI reach an application.

use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use actix_memberlist::{Cluster, Stopped};
use actix_web::rt::System;
use tokio::sync::watch;
use tokio::time::timeout;

use self::serving::Serving;
use self::settings::Settings;
use crate::admin::Admin;

pub(crate) mod serving;
mod settings;
#[cfg(unix)]
pub mod sockets;

/// The delay before a server that has failed is started again.
const RESTART_DELAY: Duration = Duration::from_secs(5);

/// Serves the [admin routes](Admin) on its own thread, so that `memberlist status` and the other commands reach
/// your application. It works in any runtime. Dropping the handle stops the server.
///
/// ```no_run
/// use actix_memberlist::ClusterBuilder;
/// use actix_memberlist_admin::AdminServer;
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let node = ClusterBuilder::from_env()?.start().await?;
/// let _admin = AdminServer::start(&node)?;
/// # Ok(())
/// # }
/// ```
///
/// The variables and their defaults are those of `memberlist agent`:
///
/// | variable | value | default |
/// |---|---|---|
/// | `MEMBERLIST_SOCKET` | the path of the Unix socket | the path at which the CLI looks for this node |
/// | `MEMBERLIST_HTTP` | an IP address and a port on which the routes are served too | none |
/// | `MEMBERLIST_TOKEN` | the token for HTTP clients, required unless the address is loopback | none |
/// | `MEMBERLIST_TOKEN_FILE` | a file that contains the token; overrides `MEMBERLIST_TOKEN` | none |
///
/// Start the server before the application's [startup](actix_memberlist::GracefulShutdown::startup), so that `/livez`
/// and the commands respond while that startup waits for the cluster.
///
/// A socket that cannot be created does not stop the application. The server logs a warning, and tries again
/// every five seconds. Windows has no socket.
#[derive(Debug)]
#[must_use = "the server stops when this handle is dropped; keep it in a variable"]
pub struct AdminServer {
    admin: Admin,
    http_addr: Option<SocketAddr>,
    /// Dropping this sender stops the server.
    _stop: watch::Sender<bool>,
}

/// The reason why an [`AdminServer`] could not start.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum AdminServerError {
    /// An environment variable has a value that cannot be used.
    #[error("{variable}: {why}")]
    #[non_exhaustive]
    Variable {
        /// The name of the variable.
        variable: &'static str,
        /// The reason why the value is invalid.
        why: String,
    },
    /// The server's thread could not be started.
    #[error("cannot start the thread of the admin server: {0}")]
    Thread(#[source] io::Error),
    /// The node has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

actix_memberlist::internal::debug_as_display!(AdminServerError);

impl AdminServer {
    /// Starts the server. Like a [`Cluster`], the server keeps the node running.
    ///
    /// # Errors
    /// Returns an [`AdminServerError`] if a variable is invalid, the HTTP address cannot be bound, or the node
    /// has stopped.
    pub fn start(node: &Cluster) -> Result<Self, AdminServerError> {
        let settings = Settings::from_env()?;
        let http_listener = settings.http.map(bind_http).transpose()?;
        let http_addr = http_listener.as_ref().and_then(|listener| listener.local_addr().ok());

        // The routes are created on the new thread, so that their actors run there.
        let node = node.clone();
        let (admin_sender, admin_receiver) = mpsc::channel();
        let (stop_sender, stop) = watch::channel(false);
        let run = async move || {
            let admin = Admin::create(&node);
            let _ = admin_sender.send(admin.clone());
            let Ok(admin) = admin else { return };
            let serving = Serving { admin, access: settings.access.clone(), stop };
            serve(&node, &serving, settings, http_listener).await;
        };
        thread::Builder::new()
            .name("admin".into())
            .spawn(move || System::new().block_on(run()))
            .map_err(AdminServerError::Thread)?;

        match admin_receiver.recv() {
            Ok(Ok(admin)) => Ok(Self { admin, http_addr, _stop: stop_sender }),
            Ok(Err(stopped)) => Err(AdminServerError::Stopped(stopped)),
            Err(disconnected) => Err(AdminServerError::Thread(io::Error::other(disconnected))),
        }
    }

    /// Returns the routes, for example to mount [the probes](Admin::probes_and_metrics) on your own server too.
    pub fn admin(&self) -> &Admin {
        &self.admin
    }

    /// Returns the address of the HTTP server, if `MEMBERLIST_HTTP` is set.
    pub fn http_addr(&self) -> Option<SocketAddr> {
        self.http_addr
    }
}

fn bind_http(addr: SocketAddr) -> Result<TcpListener, AdminServerError> {
    serving::listen_http(addr).map_err(|error| {
        let reason = format!("cannot listen on {addr}: {error}");
        settings::invalid(settings::HTTP, reason)
    })
}

/// Serves the Unix socket and the HTTP listener until the `AdminServer` is dropped.
#[cfg_attr(not(unix), expect(unused_variables, reason = "only Unix has the socket"))]
async fn serve(node: &Cluster, serving: &Serving, settings: Settings, http_listener: Option<TcpListener>) {
    let http_server = async {
        let Some(listener) = http_listener else { return };
        let run_server = async || {
            let listener = listener.try_clone()?;
            serving.serve_http(listener).await
        };
        supervise(serving, run_server).await;
    };

    #[cfg(unix)]
    {
        let path = settings.socket.unwrap_or_else(|| sockets::of(node.view().local().name()));
        let run_server = async || {
            let listener = sockets::listen(&path)?;
            serving.serve_socket(&path, listener).await
        };
        tokio::join!(supervise(serving, run_server), http_server);
    }

    // Even without a server, the thread must keep responding to the admin queries of peers.
    #[cfg(not(unix))]
    tokio::join!(serving.stopped(), http_server);
}

/// Runs a server until the stop signal, and restarts it whenever it ends. Each new error is logged once.
async fn supervise(serving: &Serving, run_server: impl AsyncFn() -> io::Result<()>) {
    let mut previous_error = None;
    loop {
        let error = run_server().await.err().map(|error| error.to_string());
        let is_repeated = error == previous_error;
        if !is_repeated && let Some(error) = &error {
            tracing::warn!(error, "cannot serve the admin routes; retrying");
        }
        previous_error = error;

        let is_stopped = timeout(RESTART_DELAY, serving.stopped()).await.is_ok();
        if is_stopped {
            return;
        }
    }
}
