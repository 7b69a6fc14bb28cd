//! The address of the API server, and the files with the credentials.

use std::fs::File;
use std::io::Read;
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
const MAX_FILE: usize = 1024 * 1024;

/// The methods that return credentials read a file on each call, and so may block.
pub(super) struct Server {
    /// The host and port as the URL has them.
    pub(super) authority: String,
    pub(super) host: ServerName<'static>,
    pub(super) port: u16,
    credentials: PathBuf,
}

/// Returns the URL that Kubernetes passes to each pod.
pub(super) fn in_cluster_url(variable: impl Fn(&str) -> Option<String>) -> Result<String, String> {
    let require = |name| {
        variable(name).ok_or_else(|| format!("{name} is not set; outside a pod, use `with_server` instead"))
    };
    let (host, port) = (require("KUBERNETES_SERVICE_HOST")?, require("KUBERNETES_SERVICE_PORT")?);
    Ok(if host.contains(':') { format!("https://[{host}]:{port}") } else { format!("https://{host}:{port}") })
}

impl Server {
    pub(super) fn new(url: &str, credentials: PathBuf) -> Result<Self, String> {
        let parse = || {
            let url: Uri = url.parse().ok()?;
            if url.scheme_str()? != "https" || url.path_and_query()? != "/" {
                return None;
            }
            let (authority, host) = (url.authority()?.to_string(), url.host()?);
            let port = match authority.strip_prefix(host)? {
                "" => 443,
                rest => rest.strip_prefix(':')?.parse().ok()?,
            };
            let host = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).ok()?;
            Some(Self { authority, host, port, credentials })
        };
        // The error omits the URL, which may contain a password.
        parse().ok_or_else(|| "the API server's URL must have the form https://HOST[:PORT]".into())
    }

    pub(super) fn namespace(&self) -> Result<String, String> {
        Ok(read(&self.credentials.join("namespace"))?.trim().to_owned())
    }

    pub(super) fn token_file(&self) -> PathBuf {
        self.credentials.join("token")
    }

    pub(super) fn authorization(&self) -> Result<HeaderValue, String> {
        let file = self.token_file();
        let token = read(&file)?;
        let header = HeaderValue::try_from(format!("Bearer {}", token.trim())).ok();
        let mut header = header
            .filter(|_| !token.trim().is_empty())
            .ok_or_else(|| format!("{} does not contain a token", file.display()))?;
        header.set_sensitive(true);
        Ok(header)
    }

    pub(super) fn tls(&self) -> Result<TlsConnector, String> {
        let file = self.credentials.join("ca.crt");
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(read(&file)?.as_bytes()).flatten());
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

fn read(path: &Path) -> Result<String, String> {
    let mut text = String::new();
    File::open(path)
        .and_then(|file| file.take(MAX_FILE as u64 + 1).read_to_string(&mut text))
        .map_err(|error| format!("failed to read {}: {error}", path.display()))?;
    if text.len() > MAX_FILE {
        return Err(format!("{} is larger than {MAX_FILE} bytes", path.display()));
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
        assert!(in_cluster_url(|_| None).unwrap_err().starts_with("KUBERNETES_SERVICE_HOST is not set"));
    }
}
