//! An HTTPS client for JSON requests to the API server. Callers poll the connections, so there are no tasks.

use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use actix_memberlist::internal::lock;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, AUTHORIZATION, CONNECTION, CONTENT_TYPE, HOST, RETRY_AFTER, USER_AGENT};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;

use super::server::Server;

const MAX_CONNECTIONS: usize = 16;

/// Few connections are kept, because each one costs a call if its server has become unresponsive.
const MAX_IDLE: usize = 4;

/// Timeout for the name lookup, TCP and TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum size of a response body, in bytes.
const MAX_RESPONSE: usize = 1024 * 1024;

pub(super) struct Client {
    pub(super) server: Arc<Server>,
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
    sender: http1::SendRequest<Full<Bytes>>,
    driver: Box<http1::Connection<TokioIo<TlsStream<TcpStream>>, Full<Bytes>>>,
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
        let request = self.request(method, path, body).await?;
        let idle = self.idle().pop();
        if let Some(connection) = idle {
            match self.exchange(connection, request.clone()).await {
                // The server may have closed the idle connection. Only a read is safe to repeat.
                Err(_) if request.method() == Method::GET => {}
                result => return result,
            }
        }
        let connection = timeout(CONNECT_TIMEOUT, self.connect()).await;
        let connection = connection
            .unwrap_or_else(|_| Err(format!("timed out after {CONNECT_TIMEOUT:?}")))
            .map_err(|why| format!("failed to connect to {}: {why}", self.server.authority))?;
        self.exchange(connection, request).await
    }

    async fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Request<Full<Bytes>>, String> {
        let format =
            if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, &self.server.authority)
            .header(AUTHORIZATION, self.read_file(Server::authorization).await?)
            .header(USER_AGENT, concat!("actix-memberlist/", env!("CARGO_PKG_VERSION")))
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, format)
            .body(body.map(|body| body.to_string()).unwrap_or_default().into())
            .map_err(|error| describe(&error))
    }

    async fn connect(&self) -> Result<Connection, String> {
        let tls = self.read_file(Server::tls).await?;
        let Server { host, port, .. } = &*self.server;
        let open = async {
            let stream = TcpStream::connect((&*host.to_str(), *port)).await?;
            stream.set_nodelay(true)?;
            tls.connect(host.clone(), stream).await
        };
        let stream = open.await.map_err(|error| error.to_string())?;
        let (sender, driver) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| describe(&error))?;
        Ok(Connection { sender, driver: Box::new(driver) })
    }

    async fn exchange(
        &self,
        connection: Connection,
        request: Request<Full<Bytes>>,
    ) -> Result<Response, String> {
        let Connection { mut sender, driver } = connection;
        let mut driver = Some(driver);
        let drive = async {
            if let Some(driver) = &mut driver {
                // The request reports the error, once the driver has been dropped.
                let _ = driver.await;
            }
            driver = None;
            std::future::pending().await
        };
        let mut is_reusable = true;
        let respond = async {
            sender.ready().await?;
            let (head, body) = sender.send_request(request).await?.into_parts();
            is_reusable = head
                .headers
                .get(CONNECTION)
                .is_none_or(|value| !value.as_bytes().eq_ignore_ascii_case(b"close"));
            let body = Limited::new(body, MAX_RESPONSE).collect().await?.to_bytes();
            // The API server always gives seconds, not a date.
            let seconds = head.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
            Ok(Response {
                status: head.status,
                body: serde_json::from_slice(&body).unwrap_or_default(),
                retry_after: seconds.map(Duration::from_secs),
            })
        };
        let result: Result<_, Box<dyn Error + Send + Sync>> = tokio::select! {
            result = respond => result,
            never = drive => never,
        };
        let mut idle = self.idle();
        match (&result, driver) {
            (Ok(_), Some(driver)) if is_reusable && idle.len() < MAX_IDLE => {
                idle.push(Connection { sender, driver })
            }
            (Ok(_), _) => {}
            // After a restart of the server, the other connections are broken too.
            (Err(_), _) => idle.clear(),
        }
        result.map_err(|error| {
            if error.is::<LengthLimitError>() {
                format!("the response is larger than {MAX_RESPONSE} bytes")
            } else {
                format!("the request to {} failed: {}", self.server.authority, describe(&*error))
            }
        })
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

/// Includes the causes, which hyper's messages omit.
fn describe(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
