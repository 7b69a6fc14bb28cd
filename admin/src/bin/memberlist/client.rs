//! The client that sends requests to a running node, over a Unix socket or over TCP.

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
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        if !self.is_named() {
            self.url = variable("MEMBERLIST_URL");
            self.socket = variable("MEMBERLIST_SOCKET").map(PathBuf::from);
            self.node = variable("MEMBERLIST_NODE");
        }
        self
    }

    fn is_named(&self) -> bool {
        self.node.is_some() || self.socket.is_some() || self.url.is_some()
    }

    /// Fails if an option that selects a node, such as `--node` or `--url`, was given. Call this for commands
    /// that do not contact a running node.
    pub(crate) fn check_unused(&self, allows_socket: bool) -> Result<(), Failure> {
        let socket = self.socket.as_ref().filter(|_| !allows_socket).map(|_| "--socket");
        match self.node.as_ref().map(|_| "--node").or(self.url.as_ref().map(|_| "--url")).or(socket) {
            Some(flag) => {
                Err(Failure::usage(format!("{flag} applies only to commands that contact a running node")))
            }
            None => Ok(()),
        }
    }
}

enum Transport {
    Socket(PathBuf),
    /// A TCP connection, given as `host:port` and the URL path prefix of the admin routes.
    Http(String, String),
}

/// A client for the admin routes of one node.
pub(crate) struct Client {
    transport: Transport,
    token: Option<String>,
}

impl Client {
    pub(crate) fn to(target: &Target) -> Result<Self, Failure> {
        if let Some(url) = &target.url {
            return Ok(Self { transport: http(url)?, token: token(target)? });
        }
        let socket = match (&target.socket, &target.node) {
            (Some(socket), _) => socket.clone(),
            (None, Some(name)) => sockets::find(name).ok_or_else(|| {
                let place = sockets::of(name);
                Failure::NoNode(format!(
                    "no agent named {name} is running on this host: {} does not exist",
                    place.display()
                ))
            })?,
            (None, None) => sole_agent()?,
        };
        Ok(Self { transport: Transport::Socket(socket), token: None })
    }

    /// Like [`to`](Self::to), but waits up to `limit` for a local agent to create its socket.
    pub(crate) async fn when_started(target: &Target, limit: Duration) -> Result<Self, Failure> {
        let begin = Instant::now();
        loop {
            match Self::to(target) {
                Err(Failure::NoNode(why)) if begin.elapsed() >= limit => {
                    let waited = humantime::format_duration(limit);
                    return Err(Failure::NoNode(format!("timed out after {waited}: {why}")));
                }
                Err(Failure::NoNode(_)) => sleep(SEARCH_INTERVAL).await,
                found => return found,
            }
        }
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Value, Failure> {
        self.ask(Method::GET, path, Bytes::new()).await
    }

    pub(crate) async fn post(&self, path: &str, body: &Value) -> Result<Value, Failure> {
        self.ask(Method::POST, path, body.to_string().into()).await
    }

    pub(crate) async fn ask(&self, method: Method, path: &str, body: Bytes) -> Result<Value, Failure> {
        let text = self.text(method, path, body).await?;
        serde_json::from_str(&text)
            .map_err(|_| Failure::NoNode(format!("{}: not a memberlist admin endpoint", self.address())))
    }

    /// Sends a request and returns the complete response body.
    pub(crate) async fn text(&self, method: Method, path: &str, body: Bytes) -> Result<String, Failure> {
        let time_limit = if method == Method::GET { QUERY_TIMEOUT } else { CHANGE_TIMEOUT };
        let answer = async {
            let response = self.send(method, path, body).await?;
            let status = response.status();
            let body = Limited::new(response.into_body(), MAX_RESPONSE).collect().await;
            let body =
                body.map_err(|error| Failure::NoNode(format!("{}: {error}", self.address())))?.to_bytes();
            let text = String::from_utf8_lossy(&body).into_owned();
            if status.is_success() { Ok(text) } else { Err(Failure::Refused(reason(&text, status.as_u16()))) }
        };
        let timed_out =
            |_| Failure::NoNode(format!("{}: request timed out after {time_limit:?}", self.address()));
        timeout(time_limit, answer).await.map_err(timed_out)?
    }

    /// Reads a stream of events from the node, and calls `each` for every event until the stream ends.
    pub(crate) async fn events(
        &self,
        path: &str,
        mut each: impl FnMut(Value) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let response = self.send(Method::GET, path, Bytes::new()).await?;
        let status = response.status();
        let mut body = response.into_body();
        let mut read = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Failure::NoNode(format!("{}: {error}", self.address())))?;
            read.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
            while status.is_success()
                && let Some(end) = read.windows(2).position(|two| two == b"\n\n")
            {
                let event: Vec<u8> = read.drain(..end + 2).collect();
                let event = String::from_utf8_lossy(&event);
                let data = event.lines().find_map(|line| line.strip_prefix("data: "));
                if let Some(event) = data.and_then(|data| serde_json::from_str(data).ok()) {
                    each(event)?;
                }
            }
            if read.len() > MAX_RESPONSE {
                return Err(Failure::NoNode(format!("{}: not a memberlist admin endpoint", self.address())));
            }
        }
        if status.is_success() {
            return Err(Failure::NoNode(format!("{} closed the stream", self.address())));
        }
        Err(Failure::Refused(reason(&String::from_utf8_lossy(&read), status.as_u16())))
    }

    async fn send(&self, method: Method, path: &str, body: Bytes) -> Result<Response<Incoming>, Failure> {
        let (host, prefix) = match &self.transport {
            Transport::Socket(_) => ("localhost", ""),
            Transport::Http(host, prefix) => (host.as_str(), prefix.as_str()),
        };
        let mut request = Request::builder().method(method).uri(format!("{prefix}{path}")).header(HOST, host);
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        if !body.is_empty() {
            request = request.header(CONTENT_TYPE, "application/json");
        }
        let request = request.body(Full::new(body)).map_err(Failure::usage)?;
        let to_failure = |error: std::io::Error| Failure::NoNode(format!("{}: {error}", self.address()));
        let timed_out = |_| {
            Failure::NoNode(format!("{}: connection timed out after {CONNECT_TIMEOUT:?}", self.address()))
        };
        let sent = match &self.transport {
            Transport::Socket(path) => {
                send_over(UnixStream::connect(path).await.map_err(to_failure)?, request).await
            }
            Transport::Http(host, _) => {
                send_over(
                    timeout(CONNECT_TIMEOUT, TcpStream::connect(host))
                        .await
                        .map_err(timed_out)?
                        .map_err(to_failure)?,
                    request,
                )
                .await
            }
        };
        sent.map_err(|error| Failure::NoNode(format!("{}: {error}", self.address())))
    }

    /// Returns the address of the node, for use in error messages.
    fn address(&self) -> String {
        match &self.transport {
            Transport::Socket(path) => path.display().to_string(),
            Transport::Http(host, prefix) => format!("http://{host}{prefix}"),
        }
    }
}

async fn send_over<S>(stream: S, request: Request<Full<Bytes>>) -> hyper::Result<Response<Incoming>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    #[allow(clippy::disallowed_methods, reason = "a connection error also fails the request")]
    tokio::spawn(async move { drop(connection.await) });
    sender.send_request(request).await
}

/// Extracts the error message from an error response.
fn reason(text: &str, status: u16) -> String {
    let object: Option<Value> = serde_json::from_str(text).ok();
    let why = object.as_ref().and_then(|object| object["error"].as_str());
    why.map_or_else(|| format!("status {status}"), str::to_owned)
}

fn http(url: &str) -> Result<Transport, Failure> {
    let invalid = |why: &str| Failure::usage(format!("{url}: {why}"));
    let url = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
    let uri: Uri = url.parse().map_err(|error| invalid(&format!("{error}")))?;
    match (uri.scheme_str(), uri.authority()) {
        (Some("http"), Some(authority)) => {
            let port = authority.port_u16().unwrap_or(80);
            Ok(Transport::Http(
                format!("{}:{port}", authority.host()),
                uri.path().trim_end_matches('/').to_owned(),
            ))
        }
        (Some("https"), _) => {
            Err(invalid("only http is supported; run the command on the node's host or use a tunnel"))
        }
        _ => Err(invalid("expected a URL such as http://10.0.0.1:8080/cluster")),
    }
}

fn token(target: &Target) -> Result<Option<String>, Failure> {
    let token = match &target.token_file {
        Some(path) => {
            let read = read_text_file(path).map(|text| text.as_str().to_owned());
            Some(read.map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?)
        }
        None => std::env::var("MEMBERLIST_TOKEN").ok().filter(|token| !token.is_empty()),
    };
    Ok(token.map(|token| token.trim_start_matches('\u{feff}').trim().to_owned()))
}

/// Returns the socket of the local agent. Fails unless exactly one agent is running.
fn sole_agent() -> Result<PathBuf, Failure> {
    let mut alive = sockets::alive();
    match alive.len() {
        0 => Err(Failure::NoNode(format!(
            "no running agent found in {}; start an agent with `memberlist agent` or an AdminServer in \
                your application, run as root to reach a system service, or pass --socket or --url",
            sockets::directory().display()
        ))),
        1 => Ok(alive.remove(0)),
        _ => {
            let names = alive.iter().filter_map(|path| sockets::name(path));
            let quoted = |name: String| if name.contains(' ') { format!("{name:?}") } else { name };
            let names = names.map(quoted).collect::<Vec<_>>().join(", ");
            Err(Failure::usage(format!("several agents are running; choose one with --node ({names})")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed_leniently() {
        let read = |url: &str| match http(url) {
            Ok(Transport::Http(host, prefix)) => format!("{host} {prefix}"),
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
        assert_eq!(reason(r#"{"error":"wrong token"}"#, 401), "wrong token");
        assert_eq!(reason("<html>", 502), "status 502");
    }
}
