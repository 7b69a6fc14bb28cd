//! Finds a server that allows writes, and opens a connection to it.

use std::error::Error as _;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::net::lookup_host;
use tokio::time::timeout;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{Client, Config, Error, SimpleQueryMessage, Socket};

use super::options::{Options, Server};
use crate::lease_store::LeaseStoreError;

/// The default for `connect_timeout` if there is another host or address to try.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The default for `connect_timeout` otherwise. A serverless database may have to start first.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const PASSWORD_TIMEOUT: Duration = Duration::from_secs(10);

type Attempt<'a> = BoxFuture<'a, Result<Connection, String>>;
type PasswordFn = dyn Fn() -> BoxFuture<'static, Result<String, LeaseStoreError>> + Send + Sync;

/// A connection to the server. The call that uses the connection also drives its I/O, so dropping the call
/// closes the socket.
pub(super) struct Connection {
    client: Client,
    traffic: BoxFuture<'static, Result<(), Error>>,
}

impl Connection {
    pub(super) async fn open<T>(config: &Config, tls: T) -> Result<Self, Error>
    where
        T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Send + 'static,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        let (client, traffic) = config.connect(tls).await?;
        Ok(Self { client, traffic: traffic.boxed() })
    }

    pub(super) async fn query(&mut self, statements: &str) -> Result<Vec<SimpleQueryMessage>, Error> {
        let mut response = std::pin::pin!(self.client.simple_query(statements));
        let ended = tokio::select! {
            biased;
            response = &mut response => return response,
            ended = &mut self.traffic => ended,
        };
        // Dropping the I/O completes the response, which may hold the server's reason for closing.
        self.traffic = std::future::ready(Ok(())).boxed();
        match response.await {
            Err(error) if error.is_closed() => ended.and(Err(error)),
            response => response,
        }
    }

    /// Returns `false` if the server has closed the connection, which must then be dropped.
    pub(super) fn is_open(&mut self) -> bool {
        (&mut self.traffic).now_or_never().is_none()
    }
}

#[derive(Clone)]
pub(super) struct Connector {
    options: Arc<Options>,
    /// Connects to the single address in a `Config`.
    dial: Arc<dyn Fn(Config) -> Attempt<'static> + Send + Sync>,
    password: Option<Arc<PasswordFn>>,
    hosts: Arc<Rotation>,
    /// The order of each host's addresses.
    addresses: Arc<[Rotation]>,
}

impl Connector {
    pub(super) fn new(
        options: Options,
        dial: impl Fn(Config) -> Attempt<'static> + Send + Sync + 'static,
    ) -> Self {
        Self {
            addresses: options.servers.iter().map(|_| Rotation::default()).collect(),
            options: Arc::new(options),
            dial: Arc::new(dial),
            password: None,
            hosts: Arc::default(),
        }
    }

    pub(super) fn with_password(&self, password: Arc<PasswordFn>) -> Self {
        Self { password: Some(password), ..self.clone() }
    }

    pub(super) async fn connect(&self) -> Result<Connection, String> {
        let mut config = self.options.config.clone();
        if let Some(password) = &self.password {
            let password = timeout(PASSWORD_TIMEOUT, password()).await;
            let password =
                password.map_err(|_| format!("the password function took more than {PASSWORD_TIMEOUT:?}"))?;
            config.password(password.map_err(|error| format!("the password function failed: {error}"))?);
        }
        let attempt = |index: usize| self.connect_to_host(index, config.clone()).boxed();
        self.hosts.try_each("host", self.options.servers.len(), attempt).await
    }

    async fn connect_to_host(&self, index: usize, mut config: Config) -> Result<Connection, String> {
        let Server { host, address, port } = &self.options.servers[index];
        config.port(*port);
        let addresses: Vec<IpAddr> = match (host, address) {
            (Host::Tcp(name), Some(address)) => {
                config.host(name);
                vec![*address]
            }
            (Host::Tcp(name), None) => {
                config.host(name);
                let limit = self.connect_timeout(1);
                let found = timeout(limit, lookup_host((name.as_str(), *port))).await;
                let found = found.map_err(|_| format!("the host name was not resolved within {limit:?}"))?;
                let found = found.map_err(|error| format!("cannot resolve the host name: {error}"))?;
                found.map(|address| address.ip()).collect()
            }
            #[cfg(unix)]
            (Host::Unix(directory), _) => {
                // libpq ignores `sslmode` on Unix sockets.
                config.host_path(directory).ssl_mode(SslMode::Disable);
                return self.connect_to_address(config, self.connect_timeout(1)).await;
            }
        };
        if addresses.is_empty() {
            return Err("the host name has no address".into());
        }
        let limit = self.connect_timeout(addresses.len());
        let attempt = |index: usize| {
            let mut config = config.clone();
            config.hostaddr(addresses[index]);
            self.connect_to_address(config, limit).boxed()
        };
        self.addresses[index].try_each("address", addresses.len(), attempt).await
    }

    /// Limits the whole attempt, because a hung server's kernel still accepts TCP connections.
    async fn connect_to_address(&self, config: Config, limit: Duration) -> Result<Connection, String> {
        let connection = timeout(limit, (self.dial)(config)).await;
        connection.map_err(|_| format!("connecting timed out after {limit:?} (connect_timeout)"))?
    }

    fn connect_timeout(&self, addresses: usize) -> Duration {
        let has_alternative = addresses > 1 || self.options.servers.len() > 1;
        self.options.connect_timeout.unwrap_or(if has_alternative {
            FAILOVER_TIMEOUT
        } else {
            CONNECT_TIMEOUT
        })
    }
}

/// The index of the host or address to try first.
#[derive(Default)]
struct Rotation(AtomicUsize);

impl Rotation {
    /// Tries `count` candidates in turn, starting with the last that worked. The error identifies candidates
    /// by position, because part of an unescaped password can be parsed as a host name.
    async fn try_each<'a>(
        &self,
        kind: &str,
        count: usize,
        attempt: impl Fn(usize) -> Attempt<'a>,
    ) -> Result<Connection, String> {
        let first = self.0.load(Relaxed) % count;
        let mut errors = Vec::new();
        for index in (first..count).chain(0..first) {
            let skip = SkipOnDrop { rotation: self, index, count };
            match attempt(index).await {
                Ok(connection) => {
                    std::mem::forget(skip);
                    self.0.store(index, Relaxed);
                    return Ok(connection);
                }
                Err(error) if count == 1 => return Err(error),
                Err(error) => errors.push((index, error)),
            }
        }
        errors.sort();
        let errors: Vec<_> =
            errors.iter().map(|(index, error)| format!("{kind} {}: {error}", index + 1)).collect();
        Err(errors.join("; "))
    }
}

/// Moves a rotation past a candidate whose attempt failed or was cancelled. Otherwise, callers whose timeout
/// is shorter than `connect_timeout` would never get past an unresponsive host.
struct SkipOnDrop<'a> {
    rotation: &'a Rotation,
    index: usize,
    count: usize,
}

impl Drop for SkipOnDrop<'_> {
    fn drop(&mut self) {
        let first = self.rotation.0.load(Relaxed);
        if first % self.count == self.index {
            // If this fails, a concurrent attempt has newer information.
            let _ = self.rotation.0.compare_exchange(first, self.index + 1, Relaxed, Relaxed);
        }
    }
}

/// Returns an error's message with its cause, because tokio-postgres displays only "db error".
pub(super) fn describe(error: &Error) -> String {
    match (error.as_db_error(), error.source()) {
        (Some(server), _) => server.message().to_owned(),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_string(),
    }
}
