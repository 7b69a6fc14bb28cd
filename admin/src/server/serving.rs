//! Serves the admin routes on a Unix socket and over HTTP. Each of the two has its own connection limit, so
//! that remote clients cannot lock out the local operator.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
#[cfg(unix)]
use std::{os::unix::net::UnixListener, path::Path};

use actix_web::dev::Server;
use actix_web::{App, HttpServer};
use socket2::{Domain, Socket, Type};
use tokio::sync::watch;

#[cfg(unix)]
use super::sockets::{self, SocketFile};
use crate::access::{Access, trust_socket};
use crate::admin::Admin;
use crate::state::{DedicatedServer, ExitGuard};

/// Maximum number of open connections per server.
const MAX_CONNECTIONS: usize = 256;

/// How long in-flight requests may take to finish at shutdown, in seconds.
const SHUTDOWN_TIMEOUT_SECS: u64 = 3;

enum Listener {
    Http(TcpListener),
    #[cfg(unix)]
    Socket(UnixListener),
}

/// The routes that a node serves, and the signal that ends the serving.
#[derive(Clone, Debug)]
pub struct Serving {
    /// The routes.
    pub admin: Admin,
    /// The policy for clients that do not use the Unix socket.
    pub access: Access,
    /// The servers stop when this becomes true, or when its sender is dropped.
    pub stop: watch::Receiver<bool>,
}

/// Binds an HTTP listener. The address `::` falls back to `0.0.0.0` if the kernel has no IPv6 support.
///
/// # Errors
/// Fails if the address cannot be bound.
pub fn listen_http(mut addr: SocketAddr) -> io::Result<TcpListener> {
    if addr.ip() == Ipv6Addr::UNSPECIFIED && !has_ipv6() {
        addr.set_ip(Ipv4Addr::UNSPECIFIED.into());
    }
    TcpListener::bind(addr)
}

fn has_ipv6() -> bool {
    Socket::new(Domain::IPV6, Type::STREAM, None).is_ok()
}

impl Serving {
    fn start(&self, listener: Listener) -> io::Result<Server> {
        let admin = self.admin.clone();
        let access = self.access.clone();
        let app = move || App::new().app_data(DedicatedServer).service(admin.scope("", access.clone()));

        let server = HttpServer::new(app)
            .workers(1)
            .max_connections(MAX_CONNECTIONS)
            .disable_signals()
            .shutdown_timeout(SHUTDOWN_TIMEOUT_SECS)
            .on_connect(|connection, extensions| {
                trust_socket(connection, extensions);
                extensions.insert(ExitGuard::default());
            });
        match listener {
            Listener::Http(listener) => server.listen(listener).map(HttpServer::run),
            #[cfg(unix)]
            Listener::Socket(listener) => server.listen_uds(listener).map(HttpServer::run),
        }
    }

    /// Waits for the stop signal.
    pub(super) async fn stopped(&self) {
        let mut stop = self.stop.clone();
        // An error means that the sender was dropped, which also stops the servers.
        let _ = stop.wait_for(|is_stopped| *is_stopped).await;
    }

    /// Serves HTTP until the stop signal.
    ///
    /// # Errors
    /// Fails if the server cannot start, or ends with an error.
    pub async fn serve_http(&self, listener: TcpListener) -> io::Result<()> {
        let mut server = self.start(Listener::Http(listener))?;
        tokio::select! {
            outcome = &mut server => outcome,
            () = self.stopped() => stop_gracefully(server).await,
        }
    }

    /// Serves commands on the Unix socket at `path` until the stop signal. Recreates the socket file if it
    /// disappears, because many systems clean their temporary directories.
    ///
    /// # Errors
    /// Fails if the server cannot start, or ends with an error.
    #[cfg(unix)]
    pub async fn serve_socket(&self, path: &Path, listener: UnixListener) -> io::Result<()> {
        let mut server = self.start(Listener::Socket(listener))?;
        let mut file = SocketFile::new(path.to_owned());
        let mut is_failure_logged = false;

        loop {
            tokio::select! {
                outcome = &mut server => return outcome,
                () = self.stopped() => break,
                () = file.deleted() => {}
            }

            // The file has been deleted. After a failure, the next iteration tries again.
            match sockets::listen(path) {
                Ok(listener) => {
                    let new_server = self.start(Listener::Socket(listener))?;
                    let old_server = std::mem::replace(&mut server, new_server);
                    file = SocketFile::new(path.to_owned());
                    is_failure_logged = false;
                    tracing::info!(socket = %path.display(), "recreated the deleted command socket");
                    let _ = stop_gracefully(old_server).await;
                }
                Err(error) if !is_failure_logged => {
                    tracing::warn!("cannot recreate the deleted command socket: {error}");
                    is_failure_logged = true;
                }
                Err(_) => {}
            }
        }

        let outcome = stop_gracefully(server).await;
        file.remove();
        outcome
    }
}

async fn stop_gracefully(server: Server) -> io::Result<()> {
    let handle = server.handle();
    let is_graceful = true;
    // The server handles the stop command only while it is polled.
    let (outcome, ()) = tokio::join!(server, handle.stop(is_graceful));
    outcome
}
