//! The client that sends requests to a running node, over a Unix socket or over TCP.

use std::fmt::Display;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use actix_memberlist::internal::read_text_file;
use actix_memberlist_admin::internal::sockets;
use clap::Args;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Method, Request, Response, Uri};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{sleep, timeout};

use crate::output::Failure;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a read-only request. It is long because some requests make the node contact all of its peers.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a request that changes state. It is long because a cluster-wide change can take 30 seconds.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between searches for the socket of an agent that has not started yet.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum size of a response, in bytes. It has room for the largest export of a map.
const MAX_RESPONSE: usize = 128 << 20;

/// The empty line that ends a server-sent event.
const EVENT_END: &[u8] = b"\n\n";

const DEFAULT_HTTP_PORT: u16 = 80;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The command-line options that select which running node to contact.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Target {
    /// Name of the local agent to use, if several are running [env: MEMBERLIST_NODE]
    #[arg(long, global = true, value_name = "NAME", conflicts_with_all = ["socket", "url"])]
    pub(crate) node: Option<String>,
    /// Path of the agent's Unix socket [env: MEMBERLIST_SOCKET]
    #[arg(long, global = true, value_name = "PATH", conflicts_with = "url")]
    pub(crate) socket: Option<PathBuf>,
    /// URL of the admin routes of an application or agent, such as http://10.0.0.1:8080/cluster [env:
    /// MEMBERLIST_URL]
    #[arg(long, global = true)]
    pub(crate) url: Option<String>,
    /// File that contains the token for --url. Alternatively, put the token in MEMBERLIST_TOKEN
    #[arg(long, global = true, env = "MEMBERLIST_TOKEN_FILE", value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
}

impl Target {
    /// Uses environment variables to select the node to contact, unless a command-line flag has already
    /// selected one.
    pub(crate) fn with_environment(mut self) -> Self {
        let is_selected = self.node.is_some() || self.socket.is_some() || self.url.is_some();
        if !is_selected {
            self.url = non_empty_variable("MEMBERLIST_URL");
            self.socket = non_empty_variable("MEMBERLIST_SOCKET").map(PathBuf::from);
            self.node = non_empty_variable("MEMBERLIST_NODE");
        }
        self
    }

    /// Fails if an option that selects a node, such as `--node` or `--url`, was given. Call this for commands
    /// that do not contact a running node. `allows_socket` is for the agent, which listens on `--socket` itself.
    pub(crate) fn check_unused(&self, allows_socket: bool) -> Result<(), Failure> {
        let flag = if self.node.is_some() {
            "--node"
        } else if self.url.is_some() {
            "--url"
        } else if self.socket.is_some() && !allows_socket {
            "--socket"
        } else {
            return Ok(());
        };
        Err(Failure::usage(format!("{flag} applies only to commands that contact a running node")))
    }
}

enum Transport {
    Socket(PathBuf),
    Http {
        /// The address, as `host:port`.
        host: String,
        /// The URL path under which the admin routes are mounted.
        prefix: String,
    },
}

/// A client for the admin routes of one node. Each request opens a new connection.
pub(crate) struct Client {
    transport: Transport,
    token: Option<String>,
}

impl Client {
    pub(crate) fn new(target: &Target) -> Result<Self, Failure> {
        if let Some(url) = &target.url {
            return Ok(Self { transport: parse_url(url)?, token: read_token(target)? });
        }

        let socket = match (&target.socket, &target.node) {
            (Some(socket), _) => socket.clone(),
            (None, Some(name)) => socket_of_named_agent(name)?,
            (None, None) => socket_of_sole_agent()?,
        };
        Ok(Self { transport: Transport::Socket(socket), token: None })
    }

    /// Like [`new`](Self::new), but waits up to `time_limit` for a local agent to create its socket.
    pub(crate) async fn when_started(target: &Target, time_limit: Duration) -> Result<Self, Failure> {
        let started_at = Instant::now();
        loop {
            match Self::new(target) {
                Err(Failure::NoNode(why)) if started_at.elapsed() >= time_limit => {
                    let waited = humantime::format_duration(time_limit);
                    return Err(Failure::NoNode(format!("timed out after {waited}: {why}")));
                }
                Err(Failure::NoNode(_)) => sleep(SEARCH_INTERVAL).await,
                result => return result,
            }
        }
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Value, Failure> {
        let response = self.get_text(path).await?;
        self.parse_json(&response)
    }

    pub(crate) async fn get_text(&self, path: &str) -> Result<String, Failure> {
        self.request(Method::GET, path, Bytes::new()).await
    }

    pub(crate) async fn post(&self, path: &str, body: &Value) -> Result<Value, Failure> {
        self.post_bytes(path, body.to_string().into()).await
    }

    /// Like [`post`](Self::post), for a body that is already serialized as JSON.
    pub(crate) async fn post_bytes(&self, path: &str, body: Bytes) -> Result<Value, Failure> {
        let response = self.request(Method::POST, path, body).await?;
        self.parse_json(&response)
    }

    /// Reads a stream of server-sent events from the node, and calls `on_event` for each. Never returns `Ok`,
    /// because the end of the stream counts as a lost connection.
    pub(crate) async fn events(
        &self,
        path: &str,
        mut on_event: impl FnMut(Value) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let response = self.send(Method::GET, path, Bytes::new()).await?;
        let status = response.status();
        let mut body = response.into_body();

        // If the status is an error, the buffer collects the error message instead of events.
        let mut buffer = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| self.no_node(error))?;
            if let Some(data) = frame.data_ref() {
                buffer.extend_from_slice(data);
            }
            if status.is_success() {
                dispatch_events(&mut buffer, &mut on_event)?;
            }
            if buffer.len() > MAX_RESPONSE {
                return Err(self.no_node("not a memberlist admin endpoint"));
            }
        }

        if status.is_success() {
            Err(Failure::NoNode(format!("{} closed the stream", self.address())))
        } else {
            let text = String::from_utf8_lossy(&buffer);
            Err(Failure::Refused(error_message(&text, status.as_u16())))
        }
    }

    /// Sends a request and returns the complete response body.
    async fn request(&self, method: Method, path: &str, body: Bytes) -> Result<String, Failure> {
        let time_limit = if method == Method::GET { QUERY_TIMEOUT } else { CHANGE_TIMEOUT };
        let exchange = async {
            let response = self.send(method, path, body).await?;
            self.read_body(response).await
        };
        match timeout(time_limit, exchange).await {
            Ok(result) => result,
            Err(_elapsed) => Err(self.no_node(format!("request timed out after {time_limit:?}"))),
        }
    }

    /// Connects, sends a request, and waits for the head of the response.
    async fn send(&self, method: Method, path: &str, body: Bytes) -> Result<Response<Incoming>, Failure> {
        let request = self.build_request(method, path, body)?;
        let response = match &self.transport {
            Transport::Socket(socket) => {
                let stream = UnixStream::connect(socket).await.map_err(|error| self.no_node(error))?;
                send_over(stream, request).await
            }
            Transport::Http { host, .. } => {
                let stream = self.connect_tcp(host).await?;
                send_over(stream, request).await
            }
        };
        response.map_err(|error| self.no_node(error))
    }

    fn build_request(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Request<Full<Bytes>>, Failure> {
        let (host, prefix) = match &self.transport {
            Transport::Socket(_) => ("localhost", ""),
            Transport::Http { host, prefix } => (host.as_str(), prefix.as_str()),
        };

        let mut request = Request::builder().method(method).uri(format!("{prefix}{path}")).header(HOST, host);
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        if !body.is_empty() {
            request = request.header(CONTENT_TYPE, "application/json");
        }
        request.body(Full::new(body)).map_err(Failure::usage)
    }

    async fn connect_tcp(&self, host: &str) -> Result<TcpStream, Failure> {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(host)).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) => Err(self.no_node(error)),
            Err(_elapsed) => Err(self.no_node(format!("connection timed out after {CONNECT_TIMEOUT:?}"))),
        }
    }

    /// Returns the body of a successful response, or the message of an error response as a failure.
    async fn read_body(&self, response: Response<Incoming>) -> Result<String, Failure> {
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE);
        let bytes = body.collect().await.map_err(|error| self.no_node(error))?.to_bytes();
        let text = String::from_utf8_lossy(&bytes).into_owned();
        if status.is_success() {
            Ok(text)
        } else {
            Err(Failure::Refused(error_message(&text, status.as_u16())))
        }
    }

    fn parse_json(&self, response: &str) -> Result<Value, Failure> {
        serde_json::from_str(response).map_err(|_| self.no_node("not a memberlist admin endpoint"))
    }

    /// Returns the failure that the node could not be reached.
    fn no_node(&self, why: impl Display) -> Failure {
        Failure::NoNode(format!("{}: {why}", self.address()))
    }

    /// Returns the address of the node, for use in error messages.
    fn address(&self) -> String {
        match &self.transport {
            Transport::Socket(path) => path.display().to_string(),
            Transport::Http { host, prefix } => format!("http://{host}{prefix}"),
        }
    }
}

async fn send_over<S>(stream: S, request: Request<Full<Bytes>>) -> hyper::Result<Response<Incoming>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    #[allow(clippy::disallowed_methods, reason = "a connection error also fails the request")]
    tokio::spawn(async move {
        let _ = connection.await;
    });
    sender.send_request(request).await
}

/// Removes the complete events from the start of `buffer`, and passes their JSON data to `on_event`.
fn dispatch_events(
    buffer: &mut Vec<u8>,
    on_event: &mut impl FnMut(Value) -> Result<(), Failure>,
) -> Result<(), Failure> {
    while let Some(end) = buffer.windows(EVENT_END.len()).position(|window| window == EVENT_END) {
        let bytes: Vec<u8> = buffer.drain(..end + EVENT_END.len()).collect();
        let event = String::from_utf8_lossy(&bytes);
        if let Some(data) = event.lines().find_map(|line| line.strip_prefix("data: "))
            && let Ok(object) = serde_json::from_str(data)
        {
            on_event(object)?;
        }
    }
    Ok(())
}

/// Extracts the error message from an error response.
fn error_message(body: &str, status: u16) -> String {
    let object: Value = serde_json::from_str(body).unwrap_or_default();
    match object["error"].as_str() {
        Some(message) => message.to_owned(),
        None => format!("status {status}"),
    }
}

fn parse_url(url: &str) -> Result<Transport, Failure> {
    let invalid = |why: &str| Failure::usage(format!("{url}: {why}"));
    let with_scheme = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
    let uri = with_scheme.parse::<Uri>().map_err(|error| invalid(&error.to_string()))?;

    match (uri.scheme_str(), uri.authority()) {
        (Some("http"), Some(authority)) => {
            let port = authority.port_u16().unwrap_or(DEFAULT_HTTP_PORT);
            let host = format!("{}:{port}", authority.host());
            let prefix = uri.path().trim_end_matches('/').to_owned();
            Ok(Transport::Http { host, prefix })
        }
        (Some("https"), _) => {
            Err(invalid("only http is supported; run the command on the node's host or use a tunnel"))
        }
        _ => Err(invalid("expected a URL such as http://10.0.0.1:8080/cluster")),
    }
}

/// Returns the token from `--token-file` or else from the environment, if there is one.
fn read_token(target: &Target) -> Result<Option<String>, Failure> {
    let Some(path) = &target.token_file else {
        let token = non_empty_variable("MEMBERLIST_TOKEN");
        return Ok(token.as_deref().map(trim_token));
    };
    match read_text_file(path) {
        Ok(contents) => Ok(Some(trim_token(&contents))),
        Err(error) => Err(Failure::usage(format!("{}: {error}", path.display()))),
    }
}

fn trim_token(token: &str) -> String {
    token.trim_start_matches(BYTE_ORDER_MARK).trim().to_owned()
}

fn non_empty_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn socket_of_named_agent(name: &str) -> Result<PathBuf, Failure> {
    sockets::find(name).ok_or_else(|| {
        let expected_path = sockets::of(name);
        Failure::NoNode(format!(
            "no agent named {name} is running on this host: {} does not exist",
            expected_path.display()
        ))
    })
}

/// Returns the socket of the local agent. Fails unless exactly one agent is running.
fn socket_of_sole_agent() -> Result<PathBuf, Failure> {
    match sockets::alive().as_slice() {
        [] => Err(Failure::NoNode(format!(
            "no running agent found in {}; start an agent with `memberlist agent` or an AdminServer in \
                your application, run as root to reach a system service, or pass --socket or --url",
            sockets::directory().display()
        ))),
        [socket] => Ok(socket.clone()),
        several => {
            let names = list_agent_names(several);
            Err(Failure::usage(format!("several agents are running; choose one with --node ({names})")))
        }
    }
}

fn list_agent_names(socket_paths: &[PathBuf]) -> String {
    let names: Vec<_> = socket_paths
        .iter()
        .filter_map(|path| sockets::name(path))
        .map(|name| if name.contains(' ') { format!("{name:?}") } else { name })
        .collect();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed_leniently() {
        let read = |url: &str| match parse_url(url) {
            Ok(Transport::Http { host, prefix }) => format!("{host} {prefix}"),
            Ok(Transport::Socket(_)) => unreachable!(),
            Err(Failure::Usage(why)) => why,
            Err(other) => panic!("{other:?}"),
        };
        assert_eq!(read("http://10.0.0.1:8080/cluster/"), "10.0.0.1:8080 /cluster");
        assert_eq!(read("node.example"), "node.example:80 ");
        assert_eq!(read("http://[::1]:7/"), "[::1]:7 ");
        assert!(read("https://a/").contains("only http"), "{}", read("https://a/"));
        assert!(read("http://").starts_with("http://: "));
    }

    #[test]
    fn error_response_yields_its_message_or_status() {
        assert_eq!(error_message(r#"{"error":"wrong token"}"#, 401), "wrong token");
        assert_eq!(error_message("<html>", 502), "status 502");
    }
}
