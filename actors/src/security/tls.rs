//! TLS for streams, with the feature `tls`.
//!
//! It covers everything that nodes send over streams: push/pull, links, uploads, key rotation, and pings of
//! members that do not answer datagrams. Datagrams are encrypted only with the cluster's
//! [key](crate::ClusterBuilder::key), if it has one. With both, streams are encrypted twice.
//!
//! With [`Tls::mutual`] both ends of a stream present a certificate. It is accepted if one of the given authorities has
//! signed it and it contains the *name of the cluster*: a DNS name among its subject alternative names, the same one in the
//! certificates of all nodes, such as `shop.internal`. The name is not looked up, and wildcards do not match it: a
//! certificate for `*.shop.example` is a web server's, not one of the cluster `gossip.shop.example`. The certificate does
//! not prove the address or the name of a node: it means "a node of this cluster", not which one. Clusters under one
//! authority are separated by their names.
//!
//! ```
//! # use actix_memberlist::{Cluster, Key, tls::{Tls, TlsError}};
//! # fn example(key: Key) -> Result<(), TlsError> {
//! let tls = Tls::from_pem_files("shop.internal", "node.pem", "node.key", "authority.pem")?;
//! let node = Cluster::builder("a").key(key).tls(tls.clone());
//!
//! // Later, when there are new files: streams that begin from now on use them.
//! tls.replace(&Tls::from_pem_files("shop.internal", "node.pem", "node.key", "authority.pem")?);
//! # Ok(())
//! # }
//! ```
//!
//! A certificate is used at both ends of streams: an extended key usage has to include server *and* client
//! authentication. Prefer elliptic curves (ECDSA P-256, Ed25519): each stream's handshake runs on the node's thread, and
//! RSA is many times slower.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
use zeroize::Zeroizing;

use crate::runtime::logs::LogCause;
use crate::supervisor::lock;

pub use tokio_rustls::rustls;

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem as pki_pem};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, Error, RootCertStore, ServerConfig};

mod of_cluster;
mod pem;

use of_cluster::{Lifetime, OfCluster};
pub use pem::Unusable;

/// The certificates, keys and trusted authorities for the streams of a node. Clones are the same settings: a
/// [replacement](Self::replace) in one applies to all nodes that use them.
#[derive(Clone)]
pub struct Tls(Arc<Mutex<TlsSettings>>);

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TlsSettings { expect, how, .. } = self.ends();
        f.debug_struct("Tls").field("expect", &expect).field("use", &how).finish_non_exhaustive()
    }
}

#[derive(Clone)]
struct TlsSettings {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    expect: Expect,
    how: TlsUse,
    /// The validity of this node's own certificate, if it is known here.
    own: Option<Lifetime>,
    /// The last warning of it in the log.
    warned: Option<String>,
}

/// The time between two looks at whether there is something to warn of.
const CHECK: Duration = Duration::from_secs(600);

/// The progress of a running cluster in its change to TLS. Nodes of one step and the next understand each other, and
/// those of the first one understand nodes without TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsUse {
    /// Streams are accepted with TLS and without it, and dialled without.
    Heard,
    /// Streams are accepted with TLS and without it, and dialled with it.
    Spoken,
    /// Every stream needs TLS.
    #[default]
    Required,
}

/// The identity that the certificate of a dialled node must contain.
#[derive(Clone, Debug)]
enum Expect {
    Name(ServerName<'static>),
    Address,
}

/// The error of certificates or keys that cannot be used. It never repeats the contents of a file, which may be a key.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, #[source] io::Error),
    /// A file has no certificate or key in PEM, or a damaged one. For [`Tls::from_pem`] the name of the argument
    /// stands in place of the path.
    #[error("invalid PEM in {0}: {1}")]
    Pem(PathBuf, #[source] pki_pem::Error),
    /// A file or value has another format, which is named.
    #[error("cannot use {0}: {1}")]
    Unusable(PathBuf, #[source] Unusable),
    /// The name of the cluster is not a DNS name. Wildcards are not allowed: they would admit every node with a matching name.
    #[error("{0:?} is not a valid DNS name")]
    Name(String),
    /// There is no certificate for this node.
    #[error("this node's TLS certificate is missing; provide a PEM certificate chain")]
    NoCertificate,
    /// There is no trusted authority.
    #[error("no certificate authority is trusted; provide at least one CA certificate")]
    NoAuthority,
    /// An authority's certificate is invalid.
    #[error("invalid CA certificate: {0}")]
    Authority(#[source] Error),
    /// The key has an unknown type, or does not match the certificate.
    #[error("cannot use the private key with the certificate: {0}")]
    Key(#[source] Error),
    /// Nodes with these settings would not accept this node's own certificate.
    #[error("peers would reject this node's certificate: {0}")]
    Own(#[source] Error),
}

memberlist_protocol::debug_as_display!(TlsError);

impl Tls {
    /// Mutual authentication: both ends of a stream must present a certificate with this name, signed by one of these
    /// authorities.
    ///
    /// `certificates` begins with the node's own; intermediate ones follow, if there are any. Only TLS 1.3 is used,
    /// and sessions are not resumed: each handshake has complete certificates.
    ///
    /// # Errors
    /// [`TlsError`]; also when nodes with these settings would refuse the certificate, unless only because it has
    /// expired or is not valid yet.
    pub fn mutual(
        name: &str,
        certificates: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        authorities: Vec<CertificateDer<'static>>,
    ) -> Result<Self, TlsError> {
        let name = server_name(name)?;
        let (own, between) = certificates.split_first().ok_or(TlsError::NoCertificate)?;
        let provider = provider();
        let mut roots = RootCertStore::empty();
        for authority in authorities {
            roots.add(authority).map_err(TlsError::Authority)?;
        }
        if roots.is_empty() {
            return Err(TlsError::NoAuthority);
        }
        let roots = Arc::new(roots);
        let unusable = |error: rustls::server::VerifierBuilderError| {
            TlsError::Authority(Error::General(error.to_string()))
        };
        let dialled = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone());
        let dialled = dialled.build().map_err(unusable)?;
        let accepted = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
        // Unknown clients need not learn which authorities this node trusts.
        let accepted = accepted.clear_root_hint_subjects().build().map_err(unusable)?;
        let of_cluster = Arc::new(OfCluster { dialled, accepted, name: name.clone() });

        let now = UnixTime::now();
        in_time(of_cluster.verify_client_cert(own, between, now).map(drop))?;
        in_time(of_cluster.verify_server_cert(own, between, &name, &[], now).map(drop))?;
        let lifetime = Lifetime::of(|time| of_cluster.verify_client_cert(own, between, time).map(drop));

        let versions = [&TLS13];
        let client = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&versions);
        // rustls calls every custom verifier dangerous; this one is stricter than its own.
        let client = client.map_err(TlsError::Key)?.dangerous();
        let client = client.with_custom_certificate_verifier(of_cluster.clone());
        let client = client.with_client_auth_cert(certificates.clone(), key.clone_key());
        let mut client = client.map_err(TlsError::Key)?;
        // All nodes have the same name, but a ticket is valid for one of them only, and may outlive the certificate.
        client.resumption = Resumption::disabled();
        let server = ServerConfig::builder_with_provider(provider).with_protocol_versions(&versions);
        let server = server.map_err(TlsError::Key)?.with_client_cert_verifier(of_cluster);
        let mut server = server.with_single_cert(certificates, key).map_err(TlsError::Key)?;
        server.send_tls13_tickets = 0;
        Ok(Self::of(client, server, Expect::Name(name), lifetime))
    }

    /// [`mutual`](Self::mutual) with PEM files: this node's certificate with the intermediate ones, its key, and the
    /// authorities' certificates. This blocks while they are read.
    ///
    /// PEM is accepted with damaged line ends: indented, joined to one line, or with a literal `\n` in place of each.
    /// So are DER, and base64 around the whole, as Kubernetes shows it. The error for a container or an encrypted key
    /// names its format.
    ///
    /// # Errors
    /// As [`mutual`](Self::mutual); [`TlsError::Read`], [`TlsError::Pem`], [`TlsError::Unusable`].
    pub fn from_pem_files(
        name: &str,
        certificates: impl AsRef<Path>,
        key: impl AsRef<Path>,
        authorities: impl AsRef<Path>,
    ) -> Result<Self, TlsError> {
        let read = |path: &Path| {
            if pem::is_pem(path.as_os_str().as_encoded_bytes()) {
                return Err(TlsError::Unusable("an argument".into(), Unusable::NoPath));
            }
            std::fs::read(path).map(Zeroizing::new).map_err(|error| TlsError::Read(path.to_owned(), error))
        };
        let (certificates, key, authorities) = (certificates.as_ref(), key.as_ref(), authorities.as_ref());
        let own = pem::certificates(certificates, &read(certificates)?)?;
        let trusted = pem::certificates(authorities, &read(authorities)?)?;
        Self::mutual(name, own, pem::key(key, &read(key)?)?, trusted)
    }

    /// [`mutual`](Self::mutual) with values in place of files, as environment variables and secret stores have them:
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
    /// As [`from_pem_files`](Self::from_pem_files), but for [`TlsError::Read`].
    pub fn from_pem(
        name: &str,
        certificates: impl AsRef<[u8]>,
        key: impl AsRef<[u8]>,
        authorities: impl AsRef<[u8]>,
    ) -> Result<Self, TlsError> {
        let own = pem::certificates("the certificates".as_ref(), certificates.as_ref())?;
        let trusted = pem::certificates("the authorities".as_ref(), authorities.as_ref())?;
        Self::mutual(name, own, pem::key("the key".as_ref(), key.as_ref())?, trusted)
    }

    /// Custom settings of rustls: other verifiers, revocation lists, dynamic certificates, keys in hardware. This crate adds no
    /// checks of its own: without a verifier of clients, anyone who reaches the port gets a stream. `name` is the one that
    /// `client` verifies at each dialled node. All nodes share it, so session tickets are rarely useful.
    ///
    /// rustls is the one in [`tls::rustls`](rustls), with the provider `ring` and TLS 1.3. To enable more of its
    /// features, add it to your own dependencies.
    ///
    /// # Errors
    /// [`TlsError::Name`].
    pub fn with_configs(name: &str, client: ClientConfig, server: ServerConfig) -> Result<Self, TlsError> {
        Ok(Self::of(client, server, Expect::Name(server_name(name)?), None))
    }

    /// [`with_configs`](Self::with_configs), but `client` verifies the IP address at which a node is dialled: each
    /// certificate has its node's address among its subject alternative names.
    pub fn with_configs_by_address(client: ClientConfig, server: ServerConfig) -> Self {
        Self::of(client, server, Expect::Address, None)
    }

    fn of(client: ClientConfig, server: ServerConfig, expect: Expect, own: Option<Lifetime>) -> Self {
        let (client, server) = (Arc::new(client), Arc::new(server));
        let how = TlsUse::Required;
        Self(Arc::new(Mutex::new(TlsSettings { client, server, expect, how, own, warned: None })))
    }

    /// Sets whether streams need TLS; by default they do. A running cluster changes to TLS in three steps: restart
    /// each node with TLS and [`TlsUse::Heard`]; set each to [`TlsUse::Spoken`]; set each to [`TlsUse::Required`].
    /// Open streams stay as they are. Until the last step, streams without TLS are still accepted.
    pub fn set_use(&self, how: TlsUse) {
        lock(&self.0).how = how;
    }

    /// The value of [`set_use`](Self::set_use).
    pub fn uses(&self) -> TlsUse {
        lock(&self.0).how
    }

    /// Replaces the settings for streams that are dialled or accepted from now on, except the [use](Self::set_use).
    /// Open streams stay as they are.
    ///
    /// A certificate that has expired, or soon will, is logged as a warning, here as at the start of a node and while it runs.
    ///
    /// To change the authority of a running cluster, let all nodes trust both, then give them certificates of the new
    /// one, then let them trust that one alone.
    pub fn replace(&self, with: &Tls) {
        let ends = with.ends();
        let mut own = lock(&self.0);
        *own = TlsSettings { how: own.how, ..ends };
        drop(own);
        self.warn();
    }

    /// The time at which this node's own certificate runs out, if it is known here.
    pub(crate) fn expiry(&self) -> Option<SystemTime> {
        self.ends().own.and_then(Lifetime::end)
    }

    /// The reason why this node's own certificate is not valid now, or soon will not be.
    pub(crate) fn warning(&self) -> Option<String> {
        self.ends().own.and_then(|own| own.warning(UnixTime::now()))
    }

    /// Logs that warning, unless it has been logged in these words.
    pub(crate) fn warn(&self) {
        let warning = self.warning();
        let before = std::mem::replace(&mut lock(&self.0).warned, warning.clone());
        if let Some(warning) = warning.filter(|warning| before.as_ref() != Some(warning)) {
            tracing::warn!(name: LogCause::Certificate.event_name(), "this node's own certificate: {warning}");
        }
    }

    /// Logs the warnings for as long as the node runs. The text has the time that is left, and so
    /// changes more and more often.
    pub(crate) async fn watch(self) {
        loop {
            sleep(CHECK).await;
            self.warn();
        }
    }

    fn ends(&self) -> TlsSettings {
        lock(&self.0).clone()
    }

    /// The settings for a stream that is accepted.
    pub(crate) fn server(&self) -> (TlsAcceptor, TlsUse) {
        let ends = self.ends();
        (ends.server.into(), ends.how)
    }

    /// The settings for a stream that is dialled, with the name to verify; `None` if it is dialled without TLS.
    pub(crate) fn client(&self, to: SocketAddr) -> Option<(Arc<ClientConfig>, ServerName<'static>)> {
        let ends = self.ends();
        if ends.how == TlsUse::Heard {
            return None;
        }
        let name = match ends.expect {
            Expect::Name(name) => name,
            Expect::Address => ServerName::IpAddress(to.ip().to_canonical().into()),
        };
        Some((ends.client, name))
    }
}

/// The cryptography of rustls. rustls calls ring deprecated because its key exchange is not post-quantum; aws-lc-rs,
/// whose is, takes far longer to build. For that, use [`Tls::with_configs`].
#[allow(deprecated)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn server_name(name: &str) -> Result<ServerName<'static>, TlsError> {
    match ServerName::try_from(name.to_owned()) {
        Ok(dns @ ServerName::DnsName(_)) => Ok(dns),
        // The arguments may be in the wrong order: a key must not be shown.
        _ if pem::is_pem(name.as_bytes()) => Err(TlsError::Name("PEM".to_owned())),
        _ => Err(TlsError::Name(name.to_owned())),
    }
}

/// Accepts a certificate that has expired or is not valid yet: clocks may be wrong, and certificates made in advance.
/// The other end of a stream checks the time.
fn in_time(verified: Result<(), Error>) -> Result<(), TlsError> {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    match verified {
        Err(Error::InvalidCertificate(
            Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. },
        )) => Ok(()),
        verified => verified.map_err(TlsError::Own),
    }
}
