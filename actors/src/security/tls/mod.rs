//! TLS for streams. Requires the feature `tls`.
//!
//! TLS covers everything that nodes send over streams: push/pull, links, uploads, key rotation, and fallback
//! pings. It does not cover datagrams, which are encrypted only if the cluster has a
//! [key](crate::ClusterBuilder::key). With both TLS and a key, streams are encrypted twice.
//!
//! With [`Tls::mutual`], both ends of a stream present a certificate. A certificate is accepted if a trusted
//! certificate authority (CA) has signed it and it contains the *cluster name*. The cluster name is a DNS
//! name, such as `shop.internal`, that appears among the subject alternative names of every node's
//! certificate.
//!
//! - The cluster name is never resolved.
//! - Wildcards do not match. A web server's certificate for `*.shop.example` is not valid for the cluster
//!   `gossip.shop.example`.
//! - A certificate proves only that a node belongs to the cluster. It does not prove the node's name or
//!   address.
//! - Clusters that share a CA are separated by their cluster names.
//!
//! ```
//! # use actix_memberlist::{Cluster, Key, tls::{Tls, TlsError}};
//! # fn example(key: Key) -> Result<(), TlsError> {
//! let tls = Tls::from_pem_files("shop.internal", "node.pem", "node.key", "authority.pem")?;
//! let node = Cluster::builder("a").key(key).tls(tls.clone());
//!
//! // After the files have been renewed, reload them. New streams use the new certificate.
//! tls.replace(&Tls::from_pem_files("shop.internal", "node.pem", "node.key", "authority.pem")?);
//! # Ok(())
//! # }
//! ```
//!
//! A node uses its certificate as both client and server. If the certificate has an extended key usage
//! extension, that extension must therefore allow server *and* client authentication. Prefer elliptic-curve
//! keys (ECDSA P-256 or Ed25519). Every handshake runs on the node's thread, and RSA is many times slower.
//!
//! A node warns about its certificate when the remaining validity is under 30 days, and also under a fifth of the
//! certificate's lifetime. With [`Tls::with_configs`], there is no warning, finding or metric for the expiry.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use memberlist_protocol::internal::lock;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
use zeroize::Zeroizing;

use crate::runtime::logs::LogCause;
use crate::security::lifetime::Lifetime;

pub use tokio_rustls::rustls;

use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem as pki_pem};
use rustls::server::danger::ClientCertVerifier;
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, Error, RootCertStore, ServerConfig};

mod pem;
mod verifier;

pub use pem::Unusable;
use verifier::ClusterVerifier;

/// The TLS settings for a node's streams: its certificate, its private key and the trusted CAs.
///
/// Clones share the same settings, so [`replace`](Self::replace) affects every node that uses a clone.
#[derive(Clone)]
pub struct Tls(Arc<Mutex<TlsSettings>>);

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TlsSettings { peer_identity, mode, .. } = self.settings();
        f.debug_struct("Tls").field("expect", &peer_identity).field("use", &mode).finish_non_exhaustive()
    }
}

#[derive(Clone)]
struct TlsSettings {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    peer_identity: PeerIdentity,
    mode: TlsUse,
    /// The validity period of this node's certificate, if known.
    lifetime: Option<Lifetime>,
    /// The last certificate warning that was logged.
    last_warning: Option<String>,
}

/// The interval between checks of the certificate's validity period.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// The TLS mode of a node, used to migrate a running cluster to TLS.
///
/// The modes are [`Allowed`](Self::Allowed), [`Preferred`](Self::Preferred) and [`Required`](Self::Required), in
/// migration order. A node can communicate with nodes in the previous or next mode. A node in the first mode can
/// also communicate with nodes without TLS. See [`Tls::set_use`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(alias = "TlsMode")]
pub enum TlsUse {
    /// Accepts both TLS and plaintext streams, and dials without TLS.
    Allowed,
    /// Accepts both TLS and plaintext streams, and dials with TLS.
    Preferred,
    /// Requires TLS on every stream.
    #[default]
    Required,
}

/// The identity that this node expects in the certificate of a peer that it dials: either a fixed name or the
/// peer's IP address.
#[derive(Clone, Debug)]
enum PeerIdentity {
    Name(ServerName<'static>),
    Address,
}

/// An error in the TLS certificates or keys. The error never quotes a file's contents, which might be a
/// private key.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, #[source] io::Error),
    /// A file contains no PEM certificate or key, or contains malformed PEM. If the error comes from
    /// [`Tls::from_pem`], the `PathBuf` holds the name of the invalid argument instead of a path.
    #[error("invalid PEM in {0}: {1}")]
    Pem(PathBuf, #[source] pki_pem::Error),
    /// A file or value is in a recognized but unsupported format.
    #[error("cannot use {0}: {1}")]
    Unusable(PathBuf, #[source] Unusable),
    /// The cluster name is not a valid DNS name. Wildcards are not allowed, because a wildcard would admit
    /// any certificate whose name matches it.
    #[error("{0:?} is not a valid DNS name")]
    Name(String),
    /// No certificate was provided for this node.
    #[error("this node's TLS certificate is missing; provide a PEM certificate chain")]
    NoCertificate,
    /// No CA certificate was provided.
    #[error("no certificate authority is trusted; provide at least one CA certificate")]
    NoAuthority,
    /// A CA certificate is invalid.
    #[error("invalid CA certificate: {0}")]
    Authority(#[source] Error),
    /// The private key has an unsupported type, or does not match the certificate.
    #[error("cannot use the private key with the certificate: {0}")]
    Key(#[source] Error),
    /// This node's own certificate is not valid under these TLS settings, so peers that use the same settings
    /// would reject it.
    #[error("peers would reject this node's certificate: {0}")]
    Own(#[source] Error),
}

memberlist_protocol::debug_as_display!(TlsError);

impl Tls {
    /// Creates settings for mutual TLS. Both ends of a stream must present a certificate that contains `name`
    /// and is signed by one of `authorities`.
    ///
    /// `certificates` is the node's certificate, followed by any intermediate certificates. Only TLS 1.3 is
    /// used. Session resumption is disabled, so every handshake verifies the full certificate chain.
    ///
    /// # Errors
    /// Returns [`TlsError`] if an argument is invalid, or if peers with the same settings would reject the
    /// certificate. A certificate that has expired or is not yet valid is not an error here.
    pub fn mutual(
        name: &str,
        certificates: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        authorities: Vec<CertificateDer<'static>>,
    ) -> Result<Self, TlsError> {
        let name = server_name(name)?;
        let (certificate, intermediates) = certificates.split_first().ok_or(TlsError::NoCertificate)?;
        let roots = root_store(authorities)?;
        let provider = provider();
        let verifier = ClusterVerifier::new(name.clone(), roots, &provider)
            .map_err(|error| TlsError::Authority(Error::General(error.to_string())))?;

        // Check this node's own certificate as its peers will, both as a client and as a server.
        let now = UnixTime::now();
        ignore_validity_period(verifier.verify_client_cert(certificate, intermediates, now))?;
        ignore_validity_period(verifier.verify_server_cert(certificate, intermediates, &name, &[], now))?;

        // The validity period is needed for the warnings about the expiry.
        let lifetime =
            Lifetime::discover(|time| verifier.verify_client_cert(certificate, intermediates, time));

        let verifier = Arc::new(verifier);
        let client = client_config(provider.clone(), verifier.clone(), certificates.clone(), key.clone_key())
            .map_err(TlsError::Key)?;
        let server = server_config(provider, verifier, certificates, key).map_err(TlsError::Key)?;
        Ok(Self::new(client, server, PeerIdentity::Name(name), lifetime))
    }

    /// Creates [mutual TLS](Self::mutual) settings from three PEM files: the node's certificate chain, its
    /// private key, and the CA certificates. Blocks while reading the files.
    ///
    /// The parser tolerates PEM that is indented, joined into one line, or has a literal `\n` in place of
    /// each line break. It also accepts DER, PEM in UTF-16, and base64-encoded PEM, which is how Kubernetes
    /// displays secrets. PKCS#7 containers, PKCS#12 containers and encrypted keys are rejected with an error
    /// that names the format.
    ///
    /// # Errors
    /// Returns [`TlsError::Read`], [`TlsError::Pem`] or [`TlsError::Unusable`] if a file cannot be loaded, or
    /// any error of [`mutual`](Self::mutual).
    pub fn from_pem_files(
        name: &str,
        certificates: impl AsRef<Path>,
        key: impl AsRef<Path>,
        authorities: impl AsRef<Path>,
    ) -> Result<Self, TlsError> {
        let certificates = load(certificates.as_ref(), pem::certificates)?;
        let authorities = load(authorities.as_ref(), pem::certificates)?;
        let key = load(key.as_ref(), pem::key)?;
        Self::mutual(name, certificates, key, authorities)
    }

    /// Creates [mutual TLS](Self::mutual) settings from PEM data in memory, for example from environment
    /// variables or a secret store.
    ///
    /// ```
    /// # use {actix_memberlist::Tls, std::env::var};
    /// # fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let tls = Tls::from_pem("shop.internal", var("TLS_CERTIFICATE")?, var("TLS_KEY")?, var("TLS_AUTHORITY")?)?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the same errors as [`from_pem_files`](Self::from_pem_files), except [`TlsError::Read`].
    pub fn from_pem(
        name: &str,
        certificates: impl AsRef<[u8]>,
        key: impl AsRef<[u8]>,
        authorities: impl AsRef<[u8]>,
    ) -> Result<Self, TlsError> {
        let certificates = pem::certificates(Path::new("the certificates"), certificates.as_ref())?;
        let authorities = pem::certificates(Path::new("the authorities"), authorities.as_ref())?;
        let key = pem::key(Path::new("the key"), key.as_ref())?;
        Self::mutual(name, certificates, key, authorities)
    }

    /// Creates settings from custom rustls configurations, for example to use other verifiers, revocation
    /// lists, dynamic certificates or hardware keys.
    ///
    /// This crate adds no checks of its own. Without a client verifier, anyone who can reach the port can
    /// open a stream. `name` is the server name that `client` verifies for every dialled node. Session
    /// tickets are rarely useful, because all nodes share that name.
    ///
    /// Use the rustls version that is re-exported as [`tls::rustls`](rustls), which has the `ring` provider
    /// and TLS 1.3 enabled. To enable more rustls features, add rustls to your own dependencies.
    ///
    /// # Errors
    /// Returns [`TlsError::Name`] if `name` is not a valid DNS name.
    pub fn with_configs(name: &str, client: ClientConfig, server: ServerConfig) -> Result<Self, TlsError> {
        let name = server_name(name)?;
        Ok(Self::new(client, server, PeerIdentity::Name(name), None))
    }

    /// Creates settings like [`with_configs`](Self::with_configs), except that `client` verifies the dialled
    /// IP address instead of a name. Each certificate must list its node's address among its subject
    /// alternative names.
    pub fn with_configs_by_address(client: ClientConfig, server: ServerConfig) -> Self {
        Self::new(client, server, PeerIdentity::Address, None)
    }

    fn new(
        client: ClientConfig,
        server: ServerConfig,
        peer_identity: PeerIdentity,
        lifetime: Option<Lifetime>,
    ) -> Self {
        let settings = TlsSettings {
            client: Arc::new(client),
            server: Arc::new(server),
            peer_identity,
            mode: TlsUse::Required,
            lifetime,
            last_warning: None,
        };
        Self(Arc::new(Mutex::new(settings)))
    }

    /// Sets the TLS mode. The default is [`TlsUse::Required`]. Streams that are already open are not
    /// affected.
    ///
    /// To migrate a running cluster to TLS, complete each of these steps on all nodes before starting the
    /// next:
    ///
    /// 1. Restart each node with TLS and [`TlsUse::Allowed`].
    /// 2. Set each node to [`TlsUse::Preferred`].
    /// 3. Set each node to [`TlsUse::Required`]. Until this step, plaintext streams are still accepted.
    #[doc(alias = "set_mode")]
    pub fn set_use(&self, mode: TlsUse) {
        self.lock().mode = mode;
    }

    /// Returns the TLS mode. See [`set_use`](Self::set_use).
    pub fn uses(&self) -> TlsUse {
        self.lock().mode
    }

    /// Replaces the settings for all new streams, for example to reload a renewed certificate. Open streams
    /// and the [mode](Self::set_use) are not affected.
    ///
    /// Logs a warning if the certificate has expired or expires soon. The node also checks the certificate at
    /// startup and periodically.
    ///
    /// To change the CA of a running cluster, first make all nodes trust both CAs. Then give each node a
    /// certificate from the new CA. Finally, remove the old CA.
    #[doc(alias = "reload")]
    pub fn replace(&self, replacement: &Tls) {
        let new_settings = replacement.settings();
        let mut settings = self.lock();
        *settings = TlsSettings { mode: settings.mode, ..new_settings };
        drop(settings);
        self.warn();
    }

    /// Returns the expiry time of this node's certificate, if known.
    pub(crate) fn expiry(&self) -> Option<SystemTime> {
        self.settings().lifetime?.expiry()
    }

    /// Returns a warning if this node's certificate is not currently valid or expires soon.
    pub(crate) fn warning(&self) -> Option<String> {
        let lifetime = self.settings().lifetime?;
        let now = Duration::from_secs(UnixTime::now().as_secs());
        lifetime.warning(now)
    }

    /// Returns whether this node's certificate has expired, or is not valid yet.
    pub(crate) fn is_certificate_invalid(&self) -> bool {
        let now = Duration::from_secs(UnixTime::now().as_secs());
        self.settings().lifetime.is_some_and(|lifetime| !lifetime.contains(now))
    }

    /// Logs the certificate warning, unless it is identical to the previous warning.
    pub(crate) fn warn(&self) {
        let warning = self.warning();
        let previous = std::mem::replace(&mut self.lock().last_warning, warning.clone());
        if warning != previous
            && let Some(warning) = warning
        {
            tracing::warn!(name: LogCause::Certificate.event_name(), "TLS certificate warning: {warning}");
        }
    }

    /// Periodically checks the certificate and logs any warning, until the node stops. A warning is logged
    /// only when its text changes. The text shows the remaining time in days, hours or minutes, so warnings
    /// become more frequent as expiry approaches.
    pub(crate) async fn watch(self) {
        loop {
            sleep(EXPIRY_CHECK_INTERVAL).await;
            self.warn();
        }
    }

    /// Returns a copy of the current settings.
    fn settings(&self) -> TlsSettings {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, TlsSettings> {
        lock(&self.0)
    }

    /// Returns the TLS acceptor and the TLS mode to use for an incoming stream.
    pub(crate) fn server(&self) -> (TlsAcceptor, TlsUse) {
        let settings = self.settings();
        (settings.server.into(), settings.mode)
    }

    /// Returns two values for an outgoing stream: the TLS client configuration, and the name that the peer's
    /// certificate must contain. Returns `None` if the stream should not use TLS.
    pub(crate) fn client(&self, to: SocketAddr) -> Option<(Arc<ClientConfig>, ServerName<'static>)> {
        let settings = self.settings();
        if settings.mode == TlsUse::Allowed {
            return None;
        }

        let name = match settings.peer_identity {
            PeerIdentity::Name(name) => name,
            PeerIdentity::Address => ServerName::IpAddress(to.ip().to_canonical().into()),
        };
        Some((settings.client, name))
    }
}

/// Reads the file at `path`, and parses its contents with `parse`.
fn load<T>(path: &Path, parse: fn(&Path, &[u8]) -> Result<T, TlsError>) -> Result<T, TlsError> {
    // The caller may have passed a private key in place of its path, and that must not appear in the error.
    if pem::is_pem(path.as_os_str().as_encoded_bytes()) {
        return Err(TlsError::Unusable("an argument".into(), Unusable::NoPath));
    }
    let contents = std::fs::read(path).map_err(|error| TlsError::Read(path.to_owned(), error))?;
    parse(path, &Zeroizing::new(contents))
}

fn root_store(authorities: Vec<CertificateDer<'static>>) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority).map_err(TlsError::Authority)?;
    }
    if roots.is_empty() { Err(TlsError::NoAuthority) } else { Ok(roots) }
}

/// Returns the configuration for the streams that this node dials.
fn client_config(
    provider: Arc<CryptoProvider>,
    verifier: Arc<ClusterVerifier>,
    certificates: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ClientConfig, Error> {
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        // rustls marks every custom verifier as dangerous. This verifier is stricter than the default.
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_auth_cert(certificates, key)?;

    // All nodes share one server name, but a session ticket is valid for only one node. A ticket could also
    // outlive that node's certificate.
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Returns the configuration for the streams that this node accepts.
fn server_config(
    provider: Arc<CryptoProvider>,
    verifier: Arc<ClusterVerifier>,
    certificates: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ServerConfig, Error> {
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(certificates, key)?;
    // Clients do not resume sessions, so tickets would be useless.
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Returns the ring crypto provider.
///
/// rustls deprecates ring because its key exchange is not post-quantum. The alternative, aws-lc-rs, takes far
/// longer to build. Applications that need it can use [`Tls::with_configs`].
#[allow(deprecated)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn server_name(name: &str) -> Result<ServerName<'static>, TlsError> {
    match ServerName::try_from(name.to_owned()) {
        Ok(dns @ ServerName::DnsName(_)) => Ok(dns),
        // The caller may have swapped the arguments, and a private key must not appear in the error.
        _ if pem::is_pem(name.as_bytes()) => Err(TlsError::Name("PEM".to_owned())),
        _ => Err(TlsError::Name(name.to_owned())),
    }
}

/// Converts the result of verifying this node's own certificate, treating "expired" and "not yet valid" as
/// success. These errors are ignored because the local clock may be wrong, or the certificate may have been
/// issued in advance. Peers still check the validity period.
fn ignore_validity_period<T>(verified: Result<T, Error>) -> Result<(), TlsError> {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    let Err(error) = verified else { return Ok(()) };
    match error {
        Error::InvalidCertificate(
            Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. },
        ) => Ok(()),
        _ => Err(TlsError::Own(error)),
    }
}
