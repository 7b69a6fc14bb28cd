//! Opens the socket of an HTTP server that a `GracefulShutdown` runs.

use std::io;
use std::net::{SocketAddr, TcpListener};

use tokio::net::{TcpSocket, lookup_host};

use super::{GracefulShutdown, ShutdownError};

/// Maximum number of connections that wait to be accepted. Clients reconnect in bursts when another replica stops,
/// and the standard library's 128 would make some of them wait a second.
const BACKLOG: u32 = 1024;

/// Where an HTTP server listens. Pass one of these values, which all convert to this type:
///
/// - A string such as `0.0.0.0:8080` or `localhost:8080`. The server uses the first address of a name that it can bind.
/// - A `SocketAddr`, or a host and a port such as `("0.0.0.0", 8080)`.
/// - A `TcpListener` of the standard library or of tokio, for example to learn which port the system has assigned.
#[derive(Debug)]
pub struct HttpListener(Source);

#[derive(Debug)]
enum Source {
    /// A host and a port that have yet to be resolved and bound.
    Address(String),
    /// The application's own socket, or the error of its conversion, which `From` cannot return.
    Bound(io::Result<TcpListener>),
}

impl From<&str> for HttpListener {
    fn from(address: &str) -> Self {
        Self(Source::Address(address.trim().to_owned()))
    }
}

impl From<&String> for HttpListener {
    fn from(address: &String) -> Self {
        address.as_str().into()
    }
}

impl From<String> for HttpListener {
    fn from(address: String) -> Self {
        address.as_str().into()
    }
}

impl From<(&str, u16)> for HttpListener {
    fn from((host, port): (&str, u16)) -> Self {
        match host.parse() {
            Ok(ip) => SocketAddr::new(ip, port).into(),
            Err(_) => format!("{host}:{port}").into(),
        }
    }
}

impl From<SocketAddr> for HttpListener {
    fn from(address: SocketAddr) -> Self {
        address.to_string().into()
    }
}

impl From<TcpListener> for HttpListener {
    fn from(listener: TcpListener) -> Self {
        match listener.set_nonblocking(true) {
            Ok(()) => Self(Source::Bound(Ok(listener))),
            Err(error) => Self(Source::Bound(Err(error))),
        }
    }
}

impl From<tokio::net::TcpListener> for HttpListener {
    fn from(listener: tokio::net::TcpListener) -> Self {
        Self(Source::Bound(listener.into_std()))
    }
}

impl GracefulShutdown {
    /// Opens the socket, and passes it to `adopt`, which hands it to the server. After a failure, the node leaves and
    /// stops before it gets any work.
    pub(super) async fn open_listener<T>(
        &self,
        HttpListener(source): HttpListener,
        adopt: impl FnOnce(TcpListener) -> io::Result<T>,
    ) -> Result<T, ShutdownError> {
        let bound = match source {
            Source::Bound(listener) => listener,
            Source::Address(address) => {
                bind(&address).await.map_err(|error| explain_bind_error(&address, &error))
            }
        };
        let adopted = bound.and_then(|listener| {
            let addr = listener.local_addr()?;
            tracing::info!(node = %self.cluster.view().local().name(), %addr, "serving HTTP");
            adopt(listener)
        });

        if adopted.is_err() {
            self.abandon_startup().await;
        }
        adopted.map_err(ShutdownError::Server)
    }
}

/// Resolves `address`, and listens on the first result that can be bound.
async fn bind(address: &str) -> io::Result<TcpListener> {
    let mut last_error = io::Error::other("the name has no address");
    for addr in lookup_host(address).await? {
        match listen(addr) {
            Ok(listener) => return Ok(listener),
            // With the name's next address, two replicas would share one port without noticing.
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // A restart must not wait for its old connections to expire. On Windows, the option would take a port that is in use.
    socket.set_reuseaddr(cfg!(unix))?;
    socket.bind(addr)?;
    socket.listen(BACKLOG)?.into_std()
}

fn explain_bind_error(address: &str, error: &io::Error) -> io::Error {
    let is_malformed =
        error.kind() == io::ErrorKind::InvalidInput || address.starts_with(':') || address.contains('/');
    let message = if is_malformed {
        format!("cannot listen on {address:?}: expected a host and a port, such as 0.0.0.0:8080")
    } else {
        format!("cannot listen on {address}: {error}")
    };
    io::Error::new(error.kind(), message)
}
