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
use crate::state::{ExitGuard, OwnServer};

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
    if addr.ip() == Ipv6Addr::UNSPECIFIED && Socket::new(Domain::IPV6, Type::STREAM, None).is_err() {
        addr.set_ip(Ipv4Addr::UNSPECIFIED.into());
    }
    TcpListener::bind(addr)
}

impl Serving {
    fn start(&self, listener: Listener) -> io::Result<Server> {
        let (admin, access) = (self.admin.clone(), self.access.clone());
        let server =
            HttpServer::new(move || App::new().app_data(OwnServer).service(admin.scope("", access.clone())));
        let server = server.workers(1).max_connections(MAX_CONNECTIONS).disable_signals();
        let server = server.shutdown_timeout(SHUTDOWN_TIMEOUT_SECS).on_connect(|connection, data| {
            trust_socket(connection, data);
            data.insert(ExitGuard::default());
        });
        match listener {
            Listener::Http(listener) => server.listen(listener).map(HttpServer::run),
            #[cfg(unix)]
            Listener::Socket(listener) => server.listen_uds(listener).map(HttpServer::run),
        }
    }

    pub(super) async fn stopped(&self) {
        let _ = self.stop.clone().wait_for(|stop| *stop).await;
    }

    /// Serves HTTP until the stop.
    ///
    /// # Errors
    /// Fails if the server cannot start, or ends with an error.
    pub async fn serve_http(&self, listener: TcpListener) -> io::Result<()> {
        let mut server = self.start(Listener::Http(listener))?;
        tokio::select! {
            ended = &mut server => ended,
            () = self.stopped() => stop_gracefully(server).await,
        }
    }

    /// Serves commands on the Unix socket at `path` until the stop. Recreates the socket file if it disappears,
    /// because many systems clean their temporary directories.
    ///
    /// # Errors
    /// Fails if the server cannot start, or ends with an error.
    #[cfg(unix)]
    pub async fn serve_socket(&self, path: &Path, listener: UnixListener) -> io::Result<()> {
        let mut server = self.start(Listener::Socket(listener))?;
        let (mut file, mut is_logged) = (SocketFile::new(path.to_owned()), false);
        loop {
            tokio::select! {
                ended = &mut server => return ended,
                () = self.stopped() => break,
                () = file.deleted() => {}
            }
            match sockets::listen(path) {
                Ok(listener) => {
                    let old = std::mem::replace(&mut server, self.start(Listener::Socket(listener))?);
                    (file, is_logged) = (SocketFile::new(path.to_owned()), false);
                    tracing::info!(socket = %path.display(), "recreated the deleted command socket");
                    let _ = stop_gracefully(old).await;
                }
                Err(error) if !is_logged => {
                    tracing::warn!("cannot recreate the deleted command socket: {error}");
                    is_logged = true;
                }
                Err(_) => {}
            }
        }
        let ended = stop_gracefully(server).await;
        file.remove();
        ended
    }
}

async fn stop_gracefully(server: Server) -> io::Result<()> {
    let handle = server.handle();
    tokio::join!(server, handle.stop(true)).0
}
