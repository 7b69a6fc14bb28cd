//! Redis's side of the comparison: `INCR`, `PUBLISH` and `SET` on one multiplexed connection. The server does not
//! persist anything, and encryption is TLS 1.3.

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use redis::aio::{MultiplexedConnection, PubSub};
use redis::{AsyncCommands, RedisConnectionInfo};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::sleep;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::{System, start_child};
use crate::{Error, TIMEOUT};

/// The workload name for the child process.
pub(super) const SUBSCRIBER_WORKLOAD: &str = "redis_subscriber";

/// The environment variables that pass an [`Address`] to the child process.
const PORT_VARIABLE: &str = "MEASURE_REDIS_PORT";
const CERTIFICATE_VARIABLE: &str = "MEASURE_REDIS_CERTIFICATE";

/// The channel on which the client asks the subscriber to store its number of events under the key of that name.
const REPORT: &str = "received";

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// How to reach the server on loopback.
struct Address {
    port: u16,
    /// The server's certificate, if it uses TLS.
    certificate: Option<PathBuf>,
}

impl Address {
    async fn connect(&self) -> Result<Box<dyn Stream>, Error> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).await?;
        stream.set_nodelay(true)?;
        let Some(certificate) = &self.certificate else { return Ok(Box::new(stream)) };
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(certificate)?)?;
        #[allow(deprecated, reason = "the library uses ring too")]
        let provider = Arc::new(ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let name = ServerName::try_from("localhost")?;
        Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?))
    }

    async fn connection(&self) -> Result<MultiplexedConnection, Error> {
        let stream = self.connect().await?;
        // The connection borrows its settings for as long as it runs.
        static SETTINGS: LazyLock<RedisConnectionInfo> = LazyLock::new(RedisConnectionInfo::default);
        let (connection, driver) = MultiplexedConnection::new(&SETTINGS, stream).await?;
        tokio::spawn(driver);
        Ok(connection)
    }
}

/// Counts events until standard input is closed.
pub(super) async fn subscribe() -> Result<(), Error> {
    let port = std::env::var(PORT_VARIABLE).map_err(|error| format!("{PORT_VARIABLE}: {error}"))?.parse()?;
    let address = Address { port, certificate: std::env::var_os(CERTIFICATE_VARIABLE).map(Into::into) };
    let mut connection = address.connection().await?;
    let mut subscription = PubSub::new(&RedisConnectionInfo::default(), address.connect().await?).await?;
    subscription.subscribe("events").await?;
    subscription.subscribe(REPORT).await?;
    println!("ready");
    let count_events = async {
        let (mut messages, mut count) = (subscription.on_message(), 0_u64);
        while let Some(message) = messages.next().await {
            if message.get_channel_name() == REPORT {
                connection.set::<_, _, ()>(REPORT, count).await?;
            } else {
                count += 1;
            }
        }
        Err("Redis has closed the subscriber's connection".into())
    };
    let (mut input, mut byte) = (tokio::io::stdin(), [0]);
    tokio::select! {
        result = count_events => result,
        _ = input.read(&mut byte) => Ok(()),
    }
}

pub(super) struct Redis {
    server: Child,
    subscriber: Child,
    connection: MultiplexedConnection,
    _directory: TempDir,
}

impl Redis {
    pub(super) async fn start(is_encrypted: bool) -> Result<Self, Error> {
        let directory = TempDir::new()?;
        let (server, address) = start_server(directory.path(), is_encrypted).await?;
        let (subscriber, _) = start_child(SUBSCRIBER_WORKLOAD, |command| {
            command.env(PORT_VARIABLE, address.port.to_string());
            command.envs(address.certificate.iter().map(|path| (CERTIFICATE_VARIABLE, path)));
        })
        .await?;
        Ok(Self { server, subscriber, connection: address.connection().await?, _directory: directory })
    }

    pub(super) async fn stop(mut self) -> Result<(), Error> {
        self.subscriber.wait().await?;
        Ok(self.server.kill().await?)
    }
}

/// Starts a server without encryption that works in `directory`, and returns its port.
pub(crate) async fn start_plain_server(directory: &Path) -> Result<(Child, u16), Error> {
    start_server(directory, false).await.map(|(server, address)| (server, address.port))
}

/// Starts `redis-server` on a free port, and waits until it accepts connections.
async fn start_server(directory: &Path, is_encrypted: bool) -> Result<(Child, Address), Error> {
    let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
    let (certificate, log) = (directory.join("certificate.pem"), directory.join("log"));
    let mut command = Command::new("redis-server");
    command.current_dir(directory).args(["--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]);
    if is_encrypted {
        let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
        std::fs::write(&certificate, identity.cert.pem())?;
        std::fs::write(directory.join("key.pem"), identity.signing_key.serialize_pem())?;
        command.args(["--port", "0", "--tls-port", &port.to_string(), "--tls-auth-clients", "no"]);
        command.args(["--tls-cert-file", "certificate.pem", "--tls-key-file", "key.pem"]);
    } else {
        command.args(["--port", &port.to_string()]);
    }
    let output = std::fs::File::create(&log)?;
    command.stdin(Stdio::null()).stderr(output.try_clone()?).stdout(output).kill_on_drop(true);
    let mut server = command.spawn().map_err(|error| format!("cannot run redis-server: {error}"))?;

    // Connecting would not prove anything, because another process may have taken the port.
    let start = Instant::now();
    while !std::fs::read_to_string(&log)?.contains("Ready to accept connections") {
        if server.try_wait()?.is_some() || start.elapsed() > TIMEOUT {
            return Err(format!("redis-server did not start:\n{}", std::fs::read_to_string(&log)?).into());
        }
        sleep(Duration::from_millis(10)).await;
    }
    Ok((server, Address { port, certificate: is_encrypted.then_some(certificate) }))
}

impl System for Redis {
    async fn increment(&self, key: &str) -> Result<(), Error> {
        self.connection.clone().incr::<_, _, u64>(key, 1).await?;
        Ok(())
    }

    async fn publish(&self, event: &str) -> Result<(), Error> {
        let subscribers: u64 = self.connection.clone().publish("events", event).await?;
        if subscribers == 0 { Err("an event reached no subscriber".into()) } else { Ok(()) }
    }

    async fn received(&self, count: u64) -> Result<(), Error> {
        let mut connection = self.connection.clone();
        connection.publish::<_, _, ()>(REPORT, "").await?;
        while connection.get::<_, Option<u64>>(REPORT).await? < Some(count) {
            sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    async fn write(&self, key: &str, value: &str) -> Result<(), Error> {
        Ok(self.connection.clone().set(key, value).await?)
    }
}
