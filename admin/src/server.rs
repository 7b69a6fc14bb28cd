//! The server that lets the `memberlist` CLI reach an application.

use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use actix_memberlist::{Cluster, Stopped};
use actix_web::rt::System;
use futures_util::future::OptionFuture;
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
/// If the application has a [`GracefulShutdown`](actix_memberlist::GracefulShutdown), `/readyz` fails until its
/// startup is over.
///
/// A socket that cannot be created does not stop the application. The server logs a warning, and tries again
/// every five seconds. Windows has no socket.
#[derive(Debug)]
#[must_use = "the server stops when this handle is dropped; keep it in a variable"]
pub struct AdminServer {
    admin: Admin,
    http_addr: Option<SocketAddr>,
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

actix_memberlist::debug_as_display!(AdminServerError);

impl AdminServer {
    /// Starts the server. Like a [`Cluster`], the server keeps the node running.
    ///
    /// # Errors
    /// Returns an [`AdminServerError`] if a variable is invalid, the HTTP address cannot be bound, or the node
    /// has stopped.
    pub fn start(node: &Cluster) -> Result<Self, AdminServerError> {
        let settings = Settings::from_env()?;
        let listen = |addr| {
            serving::listen_http(addr).map_err(|error| {
                settings::invalid(settings::HTTP, format!("cannot listen on {addr}: {error}"))
            })
        };
        let http = settings.http.map(listen).transpose()?;
        let http_addr = http.as_ref().and_then(|listener| listener.local_addr().ok());
        let (node, (report, started), (_stop, stop)) = (node.clone(), mpsc::channel(), watch::channel(false));
        let run = move || async move {
            let admin = Admin::create(&node, true);
            drop(report.send(admin.clone()));
            if let Ok(admin) = admin {
                serve(&node, &Serving { admin, access: settings.access.clone(), stop }, settings, http).await;
            }
        };
        let thread = thread::Builder::new().name("admin".into());
        thread.spawn(move || System::new().block_on(run())).map_err(AdminServerError::Thread)?;
        let admin = started.recv().map_err(|error| AdminServerError::Thread(io::Error::other(error)))??;
        Ok(Self { admin, http_addr, _stop })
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

#[cfg_attr(not(unix), expect(unused_variables, reason = "only Unix has the socket"))]
async fn serve(node: &Cluster, serving: &Serving, settings: Settings, http: Option<TcpListener>) {
    let http = OptionFuture::from(http.map(async |listener| {
        supervise(serving, async || serving.serve_http(listener.try_clone()?).await).await;
    }));
    #[cfg(unix)]
    {
        let path = settings.socket.unwrap_or_else(|| sockets::of(node.view().local().name()));
        let socket = supervise(serving, async || serving.serve_socket(&path, sockets::listen(&path)?).await);
        tokio::join!(socket, http);
    }
    // The thread must keep answering the admin queries of peers.
    #[cfg(not(unix))]
    tokio::join!(serving.stopped(), http);
}

/// Runs a server until the stop, and restarts it whenever it ends. Each new error is logged once.
async fn supervise(serving: &Serving, server: impl AsyncFn() -> io::Result<()>) {
    let mut logged = None;
    loop {
        let error = server().await.err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != logged) {
            tracing::warn!(error, "cannot serve the admin routes; retrying");
        }
        logged = error;
        if timeout(RESTART_DELAY, serving.stopped()).await.is_ok() {
            return;
        }
    }
}
