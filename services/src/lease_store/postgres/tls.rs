//! The built-in TLS connector, which gives `sslmode` and its related options the meaning that they have in
//! libpq, PostgreSQL's own client library.

use std::error::Error as _;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use tokio_postgres::config::SslMode;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{Config, NoTls, Socket};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};
use tokio_rustls::rustls::{self, ClientConfig, InconsistentKeys, SupportedProtocolVersion};

use super::connect::{Connection, describe};
use super::verifier::{Trust, Verifier};

/// The values of `sslmode`, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mode {
    Disable,
    /// Tries plaintext first, and TLS if the server refuses the login.
    Allow,
    /// Tries TLS first, and then plaintext.
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl Mode {
    pub(super) fn parse(text: &str) -> Option<Self> {
        Some(match text.to_ascii_lowercase().as_str() {
            "disable" => Self::Disable,
            "allow" => Self::Allow,
            "prefer" => Self::Prefer,
            // `no-verify` is the name in node-postgres.
            "require" | "no-verify" => Self::Require,
            "verify-ca" => Self::VerifyCa,
            "verify-full" => Self::VerifyFull,
            _ => return None,
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Version {
    /// TLS 1.0 or 1.1, which rustls does not implement.
    Obsolete,
    Tls12,
    Tls13,
}

impl Version {
    pub(super) fn parse(text: &str) -> Option<Self> {
        Some(match text.to_ascii_lowercase().as_str() {
            "tlsv1" | "tlsv1.1" => Self::Obsolete,
            "tlsv1.2" => Self::Tls12,
            "tlsv1.3" => Self::Tls13,
            _ => return None,
        })
    }
}

#[derive(Clone, Default)]
pub(super) struct TlsOptions {
    pub(super) mode: Option<Mode>,
    /// A file, or the word `system`.
    pub(super) roots: Option<PathBuf>,
    pub(super) certificate: Option<PathBuf>,
    pub(super) key: Option<PathBuf>,
    pub(super) omits_sni: bool,
    pub(super) min_version: Option<Version>,
    pub(super) max_version: Option<Version>,
}

impl TlsOptions {
    pub(super) fn mode(&self) -> Mode {
        let default = if self.has_system_roots() { Mode::VerifyFull } else { Mode::Prefer };
        self.mode.unwrap_or(default)
    }

    fn has_system_roots(&self) -> bool {
        self.roots.as_deref() == Some(Path::new("system"))
    }

    /// Returns an option that only the built-in connector can apply, if there is one.
    pub(super) fn option_for_built_in_connector(&self) -> Option<&'static str> {
        let options = [
            ("sslrootcert", self.roots.is_some()),
            ("sslmode=verify-ca", self.mode() == Mode::VerifyCa),
            ("sslmode=verify-full", self.mode() == Mode::VerifyFull),
            ("sslcert", self.certificate.is_some()),
            ("sslkey", self.key.is_some()),
            ("sslsni", self.omits_sni),
            ("ssl_min_protocol_version", self.min_version.is_some()),
            ("ssl_max_protocol_version", self.max_version.is_some()),
        ];
        options.into_iter().find_map(|(name, is_set)| is_set.then_some(name))
    }

    /// Checks the options and their files, so that a mistake is reported at startup.
    pub(super) fn check(&self) -> Result<(), String> {
        if self.has_system_roots() && self.mode() != Mode::VerifyFull {
            return Err("`sslrootcert=system` requires `sslmode=verify-full`".into());
        }
        if self.mode() != Mode::Disable {
            self.load_config()?;
        }
        Ok(())
    }

    /// Connects to the single address in `config`, with or without TLS as the mode prescribes.
    pub(super) async fn connect(self: Arc<Self>, mut config: Config) -> Result<Connection, String> {
        if config.get_ssl_mode() == SslMode::Disable {
            return Connection::open(&config, NoTls).await.map_err(|error| describe(&error));
        }

        let mode = self.mode();
        // The error of the attempt without TLS, which `allow` makes before the attempt with TLS, and `prefer` after it.
        let mut plaintext_error = None;
        if mode == Mode::Allow {
            match connect_without_tls(&config).await {
                Ok(connection) => return Ok(connection),
                // The server has refused the login, and may accept it with TLS.
                Err(error) if error.as_db_error().is_some() => plaintext_error = Some(describe(&error)),
                Err(error) => return Err(describe(&error)),
            }
            config.ssl_mode(SslMode::Require);
        }

        let has_handshake_started = Arc::new(AtomicBool::new(false));
        let rustls_connector = self.load_connector().await?;
        let connector =
            Observed { inner: rustls_connector, has_handshake_started: has_handshake_started.clone() };
        let tls_error = match Connection::open(&config, connector).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };

        // A server may offer TLS, and then fail the handshake or admit this user only without TLS. If it offers none,
        // tokio-postgres has already used plaintext.
        if mode == Mode::Prefer && has_handshake_started.load(Relaxed) && !is_read_only(&tls_error) {
            match connect_without_tls(&config).await {
                Ok(connection) => return Ok(connection),
                Err(error) => plaintext_error = Some(describe(&error)),
            }
        }

        let message = describe(&tls_error);
        match plaintext_error {
            Some(plaintext) if plaintext != message => Err(format!("{message} (without TLS: {plaintext})")),
            _ => Err(message),
        }
    }

    /// The files are read for each connection, because certificates are renewed.
    async fn load_connector(self: Arc<Self>) -> Result<MakeRustlsConnect, String> {
        match tokio::task::spawn_blocking(move || self.load_config()).await {
            Ok(config) => Ok(MakeRustlsConnect::new(config?)),
            Err(join_error) => Err(join_error.to_string()),
        }
    }

    /// Reads the certificate files, which blocks the thread.
    fn load_config(&self) -> Result<ClientConfig, String> {
        // The node uses ring too, because the other provider takes much longer to build.
        #[allow(deprecated)]
        let provider = Arc::new(ring::default_provider());

        let verifier = Verifier {
            trust: self.load_trust()?,
            checks_name: self.mode() == Mode::VerifyFull,
            algorithms: provider.signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&self.protocol_versions())
            .map_err(|_| "`ssl_max_protocol_version` excludes every version that is allowed and supported")?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));

        let mut config = match self.load_identity(&provider)? {
            Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
            None => builder.with_no_client_auth(),
        };
        config.enable_sni = !self.omits_sni;
        // `sslnegotiation=direct` requires this protocol name.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(config)
    }

    fn protocol_versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let min_version = self.min_version.unwrap_or(Version::Tls12);
        let max_version = self.max_version.unwrap_or(Version::Tls13);
        let allowed = min_version..=max_version;

        let mut versions = Vec::new();
        if allowed.contains(&Version::Tls13) {
            versions.push(&rustls::version::TLS13);
        }
        if allowed.contains(&Version::Tls12) {
            versions.push(&rustls::version::TLS12);
        }
        versions
    }

    /// Returns the certificates to verify the server with. If there is a root file, even the weaker modes
    /// verify the server, as in libpq.
    fn load_trust(&self) -> Result<Option<Trust>, String> {
        if self.has_system_roots() {
            return load_system_roots().map(Some);
        }

        if let Some(file) = self.roots.clone().or_else(|| self.default_root_file()) {
            let certificates = load_certificates("sslrootcert", &file)?;
            let trust = Trust::new(certificates)
                .ok_or_else(|| file_error("sslrootcert", &file, "it has no valid certificate"))?;
            return Ok(Some(trust));
        }

        match self.mode() {
            Mode::VerifyFull => load_system_roots().map(Some),
            // Anyone can get a certificate from a public authority, so its signature alone proves nothing.
            Mode::VerifyCa => Err("`sslmode=verify-ca` requires a file in `sslrootcert`".into()),
            Mode::Disable | Mode::Allow | Mode::Prefer | Mode::Require => Ok(None),
        }
    }

    /// Returns libpq's default root file, if it exists and the mode requires TLS.
    fn default_root_file(&self) -> Option<PathBuf> {
        if self.mode() < Mode::Require {
            return None;
        }

        let file = std::env::home_dir()?.join(".postgresql/root.crt");
        file.exists().then_some(file)
    }

    /// Returns the client's certificate with its key, if the options name them.
    fn load_identity(&self, provider: &CryptoProvider) -> Result<Option<CertifiedKey>, String> {
        let (certificate_file, key_file) = match (&self.certificate, &self.key) {
            (Some(certificate_file), Some(key_file)) => (certificate_file, key_file),
            (None, None) => return Ok(None),
            _ => return Err("`sslcert` and `sslkey` must be set together".into()),
        };

        let chain = load_certificates("sslcert", certificate_file)?;
        let key = load_key(key_file, provider)?;
        let identity = CertifiedKey::new(chain, key);

        // Other errors mean that rustls cannot parse the certificate, which the server may still accept.
        if identity.keys_match() == Err(InconsistentKeys::KeyMismatch.into()) {
            return Err(file_error("sslkey", key_file, "the key does not belong to `sslcert`"));
        }
        Ok(Some(identity))
    }
}

async fn connect_without_tls(config: &Config) -> Result<Connection, tokio_postgres::Error> {
    let mut config = config.clone();
    config.ssl_mode(SslMode::Disable);
    Connection::open(&config, NoTls).await
}

fn load_system_roots() -> Result<Trust, String> {
    let loaded = rustls_native_certs::load_native_certs();
    Trust::new(loaded.certs).ok_or_else(|| {
        let cause = loaded.errors.first().map_or_default(|error| format!(" ({error})"));
        format!("the system has no root certificates{cause}; install them, or name a file in `sslrootcert`")
    })
}

/// Reads at least one certificate from the file that `option` names.
fn load_certificates(option: &str, file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let pem = std::fs::read(file).map_err(|error| file_error(option, file, error))?;
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    match parsed {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(file_error(option, file, "expected PEM certificates")),
    }
}

fn load_key(file: &Path, provider: &CryptoProvider) -> Result<Arc<dyn SigningKey>, String> {
    let pem = std::fs::read(file).map_err(|error| file_error("sslkey", file, error))?;

    // The parser's errors are dropped, because they can quote the key.
    let invalid_key = || file_error("sslkey", file, "expected an unencrypted PEM private key");
    let der = PrivateKeyDer::from_pem_slice(&pem).map_err(|_| invalid_key())?;
    provider.key_provider.load_private_key(der).map_err(|_| invalid_key())
}

/// Describes a problem with a file. The path is omitted if it looks like the file's contents, which some
/// clients accept in these options.
fn file_error(option: &str, file: &Path, reason: impl std::fmt::Display) -> String {
    if file.to_string_lossy().contains("-----") {
        return format!("`{option}` must be the path of a file, not its contents");
    }
    format!("cannot use the `{option}` file {}: {reason}", file.display())
}

/// Whether tokio-postgres has logged in, and then rejected the server because of `target_session_attrs`.
fn is_read_only(error: &tokio_postgres::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::PermissionDenied)
}

/// A connector that records whether the server has agreed to TLS, which tokio-postgres does not report.
struct Observed<T> {
    inner: T,
    has_handshake_started: Arc<AtomicBool>,
}

impl<T: MakeTlsConnect<Socket>> MakeTlsConnect<Socket> for Observed<T> {
    type Stream = T::Stream;
    type TlsConnect = Observed<T::TlsConnect>;
    type Error = T::Error;

    fn make_tls_connect(&mut self, host: &str) -> Result<Self::TlsConnect, Self::Error> {
        let inner = self.inner.make_tls_connect(host)?;
        Ok(Observed { inner, has_handshake_started: self.has_handshake_started.clone() })
    }
}

impl<T: TlsConnect<Socket>> TlsConnect<Socket> for Observed<T> {
    type Stream = T::Stream;
    type Error = T::Error;
    type Future = T::Future;

    fn connect(self, stream: Socket) -> Self::Future {
        self.has_handshake_started.store(true, Relaxed);
        self.inner.connect(stream)
    }
}
