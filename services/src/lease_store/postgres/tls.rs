//! The built-in TLS connector, which gives `sslmode` and its related options the meaning that they have in
//! libpq.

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
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{self, ClientConfig, InconsistentKeys};

use super::connect::{Connection, describe};
use super::verifier::{Trust, Verifier};

/// The values of `sslmode`, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mode {
    Disable,
    Allow,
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
        self.mode.unwrap_or(if self.has_system_roots() { Mode::VerifyFull } else { Mode::Prefer })
    }

    fn has_system_roots(&self) -> bool {
        self.roots.as_deref() == Some(Path::new("system"))
    }

    /// Returns an option that only the built-in connector can apply, if there is one.
    pub(super) fn connector_option(&self) -> Option<&'static str> {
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
        if self.mode() == Mode::Disable { Ok(()) } else { self.load().map(drop) }
    }

    /// Connects to the single address in `config`.
    pub(super) async fn connect(self: Arc<Self>, mut config: Config) -> Result<Connection, String> {
        if config.get_ssl_mode() == SslMode::Disable {
            return Connection::open(&config, NoTls).await.map_err(|error| describe(&error));
        }
        let mode = self.mode();
        let mut plaintext = config.clone();
        plaintext.ssl_mode(SslMode::Disable);
        let mut plaintext_error = None;
        if mode == Mode::Allow {
            match Connection::open(&plaintext, NoTls).await {
                Err(error) if error.as_db_error().is_some() => plaintext_error = Some(describe(&error)),
                result => return result.map_err(|error| describe(&error)),
            }
            config.ssl_mode(SslMode::Require);
        }

        // The files are read for each connection, because certificates are renewed.
        let loaded = tokio::task::spawn_blocking(move || self.load()).await;
        let connector = MakeRustlsConnect::new(loaded.map_err(|error| error.to_string())??);
        let has_started = Arc::new(AtomicBool::new(false));
        let connector = Observed { inner: connector, has_started: has_started.clone() };
        let error = match Connection::open(&config, connector).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };

        // A server may offer TLS, and then fail the handshake or admit this user only without TLS.
        if mode == Mode::Prefer && has_started.load(Relaxed) && !is_read_only(&error) {
            match Connection::open(&plaintext, NoTls).await {
                Ok(connection) => return Ok(connection),
                Err(error) => plaintext_error = Some(describe(&error)),
            }
        }
        let error = describe(&error);
        Err(match plaintext_error {
            Some(plaintext) if plaintext != error => format!("{error} (without TLS: {plaintext})"),
            _ => error,
        })
    }

    /// Reads the certificate files. Blocks.
    fn load(&self) -> Result<ClientConfig, String> {
        // The node uses ring too, because the other provider takes much longer to build.
        #[allow(deprecated)]
        let provider = Arc::new(ring::default_provider());
        let verifier = Verifier {
            trust: self.trust()?,
            checks_name: self.mode() == Mode::VerifyFull,
            algorithms: provider.signature_verification_algorithms,
        };
        let allowed = self.min_version.unwrap_or(Version::Tls12)..=self.max_version.unwrap_or(Version::Tls13);
        let versions = [(Version::Tls13, &rustls::version::TLS13), (Version::Tls12, &rustls::version::TLS12)];
        let versions: Vec<_> = versions
            .into_iter()
            .filter_map(|(name, version)| allowed.contains(&name).then_some(version))
            .collect();
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&versions)
            .map_err(|_| "`ssl_max_protocol_version` excludes every version that is allowed and supported")?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match self.identity(&provider)? {
            Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
            None => builder.with_no_client_auth(),
        };
        config.enable_sni = !self.omits_sni;
        // `sslnegotiation=direct` requires this protocol name.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(config)
    }

    /// Returns the certificates to verify the server with. If there is a root file, even the weaker modes
    /// verify the server, as in libpq.
    fn trust(&self) -> Result<Option<Trust>, String> {
        if self.has_system_roots() {
            return system_roots().map(Some);
        }
        let default_file = || {
            let home = std::env::home_dir().filter(|_| self.mode() >= Mode::Require)?;
            Some(home.join(".postgresql/root.crt")).filter(|file| file.exists())
        };
        match (self.roots.clone().or_else(default_file), self.mode()) {
            (Some(file), _) => {
                let trust = Trust::new(certificates("sslrootcert", &file)?);
                trust.map(Some).ok_or_else(|| unusable("sslrootcert", &file, "it has no valid certificate"))
            }
            (None, Mode::VerifyFull) => system_roots().map(Some),
            // Anyone can get a certificate from a public authority, so its signature alone proves nothing.
            (None, Mode::VerifyCa) => Err("`sslmode=verify-ca` requires a file in `sslrootcert`".into()),
            (None, _) => Ok(None),
        }
    }

    fn identity(&self, provider: &CryptoProvider) -> Result<Option<CertifiedKey>, String> {
        let (certificate, key_file) = match (&self.certificate, &self.key) {
            (Some(certificate), Some(key)) => (certificate, key),
            (None, None) => return Ok(None),
            _ => return Err("`sslcert` and `sslkey` must be set together".into()),
        };
        let chain = certificates("sslcert", certificate)?;
        let pem = std::fs::read(key_file).map_err(|error| unusable("sslkey", key_file, error))?;
        // The parser's errors can quote the key.
        let key = PrivateKeyDer::from_pem_slice(&pem).ok();
        let key = key.and_then(|key| provider.key_provider.load_private_key(key).ok());
        let key =
            key.ok_or_else(|| unusable("sslkey", key_file, "expected an unencrypted PEM private key"))?;
        let identity = CertifiedKey::new(chain, key);
        // Other errors mean that rustls cannot parse the certificate, which the server may still accept.
        if identity.keys_match() == Err(InconsistentKeys::KeyMismatch.into()) {
            return Err(unusable("sslkey", key_file, "the key does not belong to `sslcert`"));
        }
        Ok(Some(identity))
    }
}

fn system_roots() -> Result<Trust, String> {
    let found = rustls_native_certs::load_native_certs();
    Trust::new(found.certs).ok_or_else(|| {
        let cause = found.errors.first().map(|error| format!(" ({error})")).unwrap_or_default();
        format!("the system has no root certificates{cause}; install them, or name a file in `sslrootcert`")
    })
}

fn certificates(option: &str, file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let pem = std::fs::read(file).map_err(|error| unusable(option, file, error))?;
    let certificates = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>();
    let certificates = certificates.ok().filter(|certificates| !certificates.is_empty());
    certificates.ok_or_else(|| unusable(option, file, "expected PEM certificates"))
}

/// Describes a problem with a file. The path is omitted if it looks like the file's contents, which some
/// clients accept in these options.
fn unusable(option: &str, file: &Path, why: impl std::fmt::Display) -> String {
    if file.to_string_lossy().contains("-----") {
        return format!("`{option}` must be the path of a file, not its contents");
    }
    format!("cannot use the `{option}` file {}: {why}", file.display())
}

/// Whether tokio-postgres has logged in, and then rejected the server because of `target_session_attrs`.
fn is_read_only(error: &tokio_postgres::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::PermissionDenied)
}

/// A connector that records whether the server has agreed to TLS, which tokio-postgres does not report.
struct Observed<T> {
    inner: T,
    has_started: Arc<AtomicBool>,
}

impl<T: MakeTlsConnect<Socket>> MakeTlsConnect<Socket> for Observed<T> {
    type Stream = T::Stream;
    type TlsConnect = Observed<T::TlsConnect>;
    type Error = T::Error;

    fn make_tls_connect(&mut self, host: &str) -> Result<Self::TlsConnect, Self::Error> {
        Ok(Observed { inner: self.inner.make_tls_connect(host)?, has_started: self.has_started.clone() })
    }
}

impl<T: TlsConnect<Socket>> TlsConnect<Socket> for Observed<T> {
    type Stream = T::Stream;
    type Error = T::Error;
    type Future = T::Future;

    fn connect(self, stream: Socket) -> Self::Future {
        self.has_started.store(true, Relaxed);
        self.inner.connect(stream)
    }
}
