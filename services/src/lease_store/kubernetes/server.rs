//! The address of the Kubernetes API server, and the files with the credentials.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hyper::Uri;
use hyper::header::HeaderValue;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// The maximum size of a credentials file, in bytes.
const MAX_FILE_BYTES: usize = 1024 * 1024;

const HTTPS_PORT: u16 = 443;

/// An API server. The `read_` methods read a file on each call, and so may block.
pub(super) struct Server {
    /// The host and port as the URL has them.
    pub(super) authority: String,
    pub(super) host: ServerName<'static>,
    pub(super) port: u16,
    /// The directory with the files `namespace`, `token` and `ca.crt`.
    credentials: PathBuf,
}

/// Returns the URL that Kubernetes passes to each pod. `read_variable` reads an environment variable.
pub(super) fn in_cluster_url(read_variable: impl Fn(&str) -> Option<String>) -> Result<String, String> {
    let require = |name| {
        read_variable(name)
            .ok_or_else(|| format!("{name} is not set; outside a pod, use `with_server` instead"))
    };
    let host = require("KUBERNETES_SERVICE_HOST")?;
    let port = require("KUBERNETES_SERVICE_PORT")?;

    let is_ipv6 = host.contains(':');
    Ok(if is_ipv6 { format!("https://[{host}]:{port}") } else { format!("https://{host}:{port}") })
}

impl Server {
    pub(super) fn new(url: &str, credentials: PathBuf) -> Result<Self, String> {
        // The error omits the URL, which may contain a password.
        Self::parse(url, credentials)
            .ok_or_else(|| "the API server's URL must have the form https://HOST[:PORT]".into())
    }

    fn parse(url: &str, credentials: PathBuf) -> Option<Self> {
        let url: Uri = url.parse().ok()?;
        if url.scheme_str()? != "https" || url.path_and_query()? != "/" {
            return None;
        }

        let authority = url.authority()?.to_string();
        let host = url.host()?;
        // Only a port may accompany the host, so a URL with credentials is rejected.
        let port = match authority.strip_prefix(host)? {
            "" => HTTPS_PORT,
            after_host => after_host.strip_prefix(':')?.parse().ok()?,
        };

        let unbracketed_host = host.trim_matches(['[', ']']).to_owned();
        let host = ServerName::try_from(unbracketed_host).ok()?;
        Some(Self { authority, host, port, credentials })
    }

    pub(super) fn read_namespace(&self) -> Result<String, String> {
        let text = read_file(&self.credentials.join("namespace"))?;
        Ok(text.trim().to_owned())
    }

    pub(super) fn token_file(&self) -> PathBuf {
        self.credentials.join("token")
    }

    /// Returns the value of the `Authorization` header.
    pub(super) fn read_authorization(&self) -> Result<HeaderValue, String> {
        let file = self.token_file();
        let text = read_file(&file)?;
        let token = text.trim();

        let mut header = match HeaderValue::try_from(format!("Bearer {token}")) {
            Ok(header) if !token.is_empty() => header,
            _ => return Err(format!("{} does not contain a token", file.display())),
        };
        header.set_sensitive(true);
        Ok(header)
    }

    /// Returns a connector that trusts only the certificates in `ca.crt`.
    pub(super) fn read_tls_connector(&self) -> Result<TlsConnector, String> {
        let file = self.credentials.join("ca.crt");
        let pem = read_file(&file)?;
        let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).filter_map(Result::ok);

        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates);
        if roots.is_empty() {
            return Err(format!("{} does not contain a PEM certificate", file.display()));
        }

        // The node uses ring too, because the other provider takes much longer to build.
        #[allow(deprecated)]
        let provider = Arc::new(ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Arc::new(config).into())
    }
}

fn read_file(path: &Path) -> Result<String, String> {
    let read_error = |error: io::Error| format!("failed to read {}: {error}", path.display());
    let file = File::open(path).map_err(read_error)?;

    // One more byte than the limit reveals a file that is too large.
    let mut text = String::new();
    file.take(MAX_FILE_BYTES as u64 + 1).read_to_string(&mut text).map_err(read_error)?;
    if text.len() > MAX_FILE_BYTES {
        return Err(format!("{} is larger than {MAX_FILE_BYTES} bytes", path.display()));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_variables_give_the_address_in_both_ip_families() {
        for host in ["127.0.0.1", "::1"] {
            let url = in_cluster_url(|name| Some(if name.ends_with("HOST") { host } else { "6443" }.into()));
            let server = Server::new(&url.unwrap(), PathBuf::new()).unwrap();
            assert_eq!((&*server.host.to_str(), server.port), (host, 6443));
        }
    }

    #[test]
    fn missing_pod_variable_is_named_in_the_error() {
        assert!(in_cluster_url(|_| None).unwrap_err().starts_with("KUBERNETES_SERVICE_HOST is not set"));
    }
}
