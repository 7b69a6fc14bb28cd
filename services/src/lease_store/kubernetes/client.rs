//! An HTTPS client for JSON requests to the Kubernetes API server. It keeps a few idle connections for reuse.
//! The caller of a request polls the connection, so there are no tasks.

use std::convert::Infallible;
use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use actix_memberlist::internal::lock;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, AUTHORIZATION, CONNECTION, CONTENT_TYPE, HOST, RETRY_AFTER, USER_AGENT};
use hyper::{HeaderMap, Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;

use super::server::Server;

const MAX_CONNECTIONS: usize = 16;

/// Few connections are kept, because each of them fails a call if its server has become unresponsive.
const MAX_IDLE: usize = 4;

/// Timeout for the name lookup, TCP and TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum size of a response body, in bytes.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;

type Sender = http1::SendRequest<Full<Bytes>>;
/// Performs the I/O of a connection while it is polled, and completes when the connection closes.
type Driver = Box<http1::Connection<TokioIo<TlsStream<TcpStream>>, Full<Bytes>>>;
type BoxError = Box<dyn Error + Send + Sync>;

pub(super) struct Client {
    pub(super) server: Arc<Server>,
    /// Limits the number of concurrent requests, and so the number of connections.
    permits: Semaphore,
    idle: Mutex<Vec<Connection>>,
}

pub(super) struct Response {
    pub(super) status: StatusCode,
    /// `Null` if the body is not JSON, as in the error page of a proxy.
    pub(super) body: Value,
    /// The pause that an overloaded server asks for.
    pub(super) retry_after: Option<Duration>,
}

struct Connection {
    sender: Sender,
    driver: Driver,
}

impl Client {
    pub(super) fn new(server: Server) -> Self {
        Self { server: Arc::new(server), permits: Semaphore::new(MAX_CONNECTIONS), idle: Mutex::default() }
    }

    /// Sends a request. Cancelling the call closes its connection.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Response, String> {
        let _permit = self.permits.acquire().await.map_err(|error| error.to_string())?;
        let request = self.build_request(method, path, body).await?;

        let idle_connection = self.idle().pop();
        if let Some(connection) = idle_connection {
            match self.exchange(connection, request.clone()).await {
                // The server may have closed the idle connection. Only a read is safe to repeat.
                Err(_) if request.method() == Method::GET => {}
                result => return result,
            }
        }

        let connection = self.connect_with_timeout().await?;
        self.exchange(connection, request).await
    }

    async fn build_request(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Request<Full<Bytes>>, String> {
        let authorization = self.read_file(Server::read_authorization).await?;
        let content_type =
            if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let body_text = body.map_or_default(|body| body.to_string());

        Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, &self.server.authority)
            .header(AUTHORIZATION, authorization)
            .header(USER_AGENT, concat!("actix-memberlist/", env!("CARGO_PKG_VERSION")))
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, content_type)
            .body(body_text.into())
            .map_err(|error| describe(&error))
    }

    async fn connect_with_timeout(&self) -> Result<Connection, String> {
        let reason = match timeout(CONNECT_TIMEOUT, self.connect()).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(reason)) => reason,
            Err(_) => format!("timed out after {CONNECT_TIMEOUT:?}"),
        };
        Err(format!("failed to connect to {}: {reason}", self.server.authority))
    }

    async fn connect(&self) -> Result<Connection, String> {
        let tls = self.read_file(Server::read_tls_connector).await?;

        let Server { host, port, .. } = &*self.server;
        let open_stream = async {
            let stream = TcpStream::connect((&*host.to_str(), *port)).await?;
            stream.set_nodelay(true)?;
            tls.connect(host.clone(), stream).await
        };
        let stream = open_stream.await.map_err(|error| error.to_string())?;

        let (sender, driver) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| describe(&error))?;
        Ok(Connection { sender, driver: Box::new(driver) })
    }

    /// Sends a request on a connection, and keeps the connection for reuse if possible.
    async fn exchange(
        &self,
        connection: Connection,
        request: Request<Full<Bytes>>,
    ) -> Result<Response, String> {
        let Connection { mut sender, driver } = connection;
        // The request makes progress only while the driver is polled. `drive` leaves `None` if the connection closes.
        let mut driver = Some(driver);
        let result = tokio::select! {
            result = round_trip(&mut sender, request) => result,
            never = drive(&mut driver) => match never {},
        };

        let mut idle = self.idle();
        match result {
            Ok((response, is_reusable)) => {
                if is_reusable
                    && idle.len() < MAX_IDLE
                    && let Some(driver) = driver
                {
                    idle.push(Connection { sender, driver });
                }
                Ok(response)
            }
            Err(error) => {
                // After a restart of the server, the other connections are broken too.
                idle.clear();
                Err(self.describe_failed_request(&error))
            }
        }
    }

    fn describe_failed_request(&self, error: &BoxError) -> String {
        if error.is::<LengthLimitError>() {
            format!("the response is larger than {MAX_RESPONSE_BYTES} bytes")
        } else {
            format!("the request to {} failed: {}", self.server.authority, describe(error.as_ref()))
        }
    }

    /// Runs `read` outside the actors' thread, which must not block.
    async fn read_file<T: Send + 'static>(
        &self,
        read: fn(&Server) -> Result<T, String>,
    ) -> Result<T, String> {
        let server = self.server.clone();
        tokio::task::spawn_blocking(move || read(&server)).await.map_err(|error| error.to_string())?
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Connection>> {
        lock(&self.idle)
    }
}

/// Sends a request. Returns its response, and whether the server keeps the connection open.
async fn round_trip(
    sender: &mut Sender,
    request: Request<Full<Bytes>>,
) -> Result<(Response, bool), BoxError> {
    sender.ready().await?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?.to_bytes();

    let response = Response {
        status: head.status,
        body: serde_json::from_slice(&body).unwrap_or_default(),
        retry_after: retry_after(&head.headers),
    };
    let is_closing =
        head.headers.get(CONNECTION).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"close"));
    Ok((response, !is_closing))
}

/// Polls a connection until it closes, and then drops its driver. The future never completes.
async fn drive(driver: &mut Option<Driver>) -> Infallible {
    if let Some(driver) = driver {
        // The request reports the error, once the driver has been dropped.
        let _ = driver.await;
    }
    *driver = None;
    std::future::pending().await
}

fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?;
    // The API server always gives seconds, not a date.
    let seconds = text.parse().ok()?;
    Some(Duration::from_secs(seconds))
}

/// Returns an error's message with its causes, which hyper's messages omit.
fn describe(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
