//! Finds a PostgreSQL server that allows writes, and opens a connection to it.
//!
//! A connection string can list several hosts, and each host name can have several addresses. The connector
//! tries the hosts in turn, and the addresses of each host in turn.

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
    /// Performs the connection's I/O, and completes when the connection closes.
    driver: BoxFuture<'static, Result<(), Error>>,
}

impl Connection {
    pub(super) async fn open<T>(config: &Config, tls: T) -> Result<Self, Error>
    where
        T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Send + 'static,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        let (client, driver) = config.connect(tls).await?;
        Ok(Self { client, driver: driver.boxed() })
    }

    pub(super) async fn query(&mut self, statements: &str) -> Result<Vec<SimpleQueryMessage>, Error> {
        let mut response = std::pin::pin!(self.client.simple_query(statements));
        let driver_result = tokio::select! {
            biased;
            response = &mut response => return response,
            result = &mut self.driver => result,
        };

        // The connection has closed. Dropping the driver completes the response, which may hold the server's
        // reason for closing.
        self.driver = std::future::ready(Ok(())).boxed();
        match response.await {
            Err(error) if error.is_closed() => {
                // The driver's error is more specific, if there is one.
                driver_result?;
                Err(error)
            }
            response => response,
        }
    }

    /// Returns `false` if the server has closed the connection, which must then be dropped.
    pub(super) fn is_open(&mut self) -> bool {
        (&mut self.driver).now_or_never().is_none()
    }
}

#[derive(Clone)]
pub(super) struct Connector {
    options: Arc<Options>,
    /// Connects to the single address in a `Config`.
    dial: Arc<dyn Fn(Config) -> Attempt<'static> + Send + Sync>,
    password: Option<Arc<PasswordFn>>,
    host_rotation: Arc<Rotation>,
    /// One rotation for the addresses of each host.
    address_rotations: Arc<[Rotation]>,
}

impl Connector {
    pub(super) fn new(
        options: Options,
        dial: impl Fn(Config) -> Attempt<'static> + Send + Sync + 'static,
    ) -> Self {
        Self {
            address_rotations: options.servers.iter().map(|_| Rotation::default()).collect(),
            options: Arc::new(options),
            dial: Arc::new(dial),
            password: None,
            host_rotation: Arc::default(),
        }
    }

    pub(super) fn with_password(&self, password: Arc<PasswordFn>) -> Self {
        Self { password: Some(password), ..self.clone() }
    }

    pub(super) async fn connect(&self) -> Result<Connection, String> {
        let mut config = self.options.config.clone();
        if let Some(password_fn) = &self.password {
            let password = fetch_password(password_fn.as_ref()).await?;
            config.password(password);
        }

        let attempt = |host_index: usize| self.connect_to_host(host_index, config.clone()).boxed();
        self.host_rotation.try_each("host", self.options.servers.len(), attempt).await
    }

    async fn connect_to_host(&self, host_index: usize, mut config: Config) -> Result<Connection, String> {
        let Server { host, address, port } = &self.options.servers[host_index];
        config.port(*port);

        match host {
            Host::Tcp(name) => {
                config.host(name);
                let addresses = match address {
                    Some(address) => vec![*address],
                    None => self.resolve(name, *port).await?,
                };
                self.connect_to_any_address(host_index, &config, &addresses).await
            }
            #[cfg(unix)]
            Host::Unix(directory) => {
                // libpq ignores `sslmode` on Unix sockets.
                config.host_path(directory).ssl_mode(SslMode::Disable);
                let address_count = 1;
                self.connect_to_address(config, self.connect_timeout(address_count)).await
            }
        }
    }

    /// Returns at least one address of a host.
    async fn resolve(&self, name: &str, port: u16) -> Result<Vec<IpAddr>, String> {
        // The lookup may take as long as connecting to a host with a single address.
        let time_limit = self.connect_timeout(1);
        let addresses: Vec<IpAddr> = match timeout(time_limit, lookup_host((name, port))).await {
            Ok(Ok(addresses)) => addresses.map(|address| address.ip()).collect(),
            Ok(Err(error)) => return Err(format!("cannot resolve the host name: {error}")),
            Err(_) => return Err(format!("the host name was not resolved within {time_limit:?}")),
        };

        if addresses.is_empty() {
            return Err("the host name has no address".into());
        }
        Ok(addresses)
    }

    async fn connect_to_any_address(
        &self,
        host_index: usize,
        config: &Config,
        addresses: &[IpAddr],
    ) -> Result<Connection, String> {
        let time_limit = self.connect_timeout(addresses.len());
        let attempt = |address_index: usize| {
            let mut config = config.clone();
            config.hostaddr(addresses[address_index]);
            self.connect_to_address(config, time_limit).boxed()
        };
        self.address_rotations[host_index].try_each("address", addresses.len(), attempt).await
    }

    /// Limits the whole attempt, because a hung server's kernel still accepts TCP connections.
    async fn connect_to_address(&self, config: Config, time_limit: Duration) -> Result<Connection, String> {
        let attempt = (self.dial)(config);
        match timeout(time_limit, attempt).await {
            Ok(result) => result,
            Err(_) => Err(format!("connecting timed out after {time_limit:?} (connect_timeout)")),
        }
    }

    /// Returns the time limit for each attempt on a host that has `address_count` addresses.
    fn connect_timeout(&self, address_count: usize) -> Duration {
        let has_alternative = address_count > 1 || self.options.servers.len() > 1;
        let default = if has_alternative { FAILOVER_TIMEOUT } else { CONNECT_TIMEOUT };
        self.options.connect_timeout.unwrap_or(default)
    }
}

async fn fetch_password(password_fn: &PasswordFn) -> Result<String, String> {
    match timeout(PASSWORD_TIMEOUT, password_fn()).await {
        Ok(Ok(password)) => Ok(password),
        Ok(Err(error)) => Err(format!("the password function failed: {error}")),
        Err(_) => Err(format!("the password function took more than {PASSWORD_TIMEOUT:?}")),
    }
}

/// The order in which hosts or addresses are tried.
#[derive(Default)]
struct Rotation {
    /// The index of the candidate to try first, modulo the number of candidates.
    first: AtomicUsize,
}

impl Rotation {
    /// Tries `count` candidates in turn, starting with the last that worked. The error identifies candidates
    /// by `kind` and position, because part of an unescaped password can be parsed as a host name.
    async fn try_each<'a>(
        &self,
        kind: &str,
        count: usize,
        attempt: impl Fn(usize) -> Attempt<'a>,
    ) -> Result<Connection, String> {
        let first = self.first.load(Relaxed) % count;
        let mut errors = Vec::new();
        for index in (first..count).chain(0..first) {
            let skip_guard = SkipOnDrop { rotation: self, index, count };
            match attempt(index).await {
                Ok(connection) => {
                    // Disarms the guard, so that this candidate stays first.
                    std::mem::forget(skip_guard);
                    self.first.store(index, Relaxed);
                    return Ok(connection);
                }
                // The only candidate needs no position in its error.
                Err(error) if count == 1 => return Err(error),
                Err(error) => errors.push((index, error)),
            }
        }

        errors.sort();
        let messages: Vec<_> =
            errors.iter().map(|(index, error)| format!("{kind} {}: {error}", index + 1)).collect();
        Err(messages.join("; "))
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
        let first = self.rotation.first.load(Relaxed);
        if first % self.count == self.index {
            // If this fails, a concurrent attempt has newer information.
            let _ = self.rotation.first.compare_exchange(first, self.index + 1, Relaxed, Relaxed);
        }
    }
}

/// Returns an error's message with its cause, because tokio-postgres displays only "db error".
pub(super) fn describe(error: &Error) -> String {
    match (error.as_db_error(), error.source()) {
        (Some(server_error), _) => server_error.message().to_owned(),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_string(),
    }
}
