//! Verifies, at both ends of a stream, that the peer's certificate belongs to the cluster.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use tokio_rustls::rustls;
use webpki::EndEntityCert;

use crate::security::lifetime::Lifetime;

/// A verifier that requires a certificate to be signed by a trusted CA and to contain the cluster name.
///
/// The name must match exactly. Unlike a browser, the verifier does not accept a wildcard such as
/// `*.shop.example` for `gossip.shop.example`, because that would admit a web server's certificate.
#[derive(Debug)]
pub(super) struct ClusterVerifier {
    /// Verifies the certificate chain of a node that this node has dialled.
    dialled: Arc<WebPkiServerVerifier>,
    /// Verifies the certificate chain of a node whose stream this node has accepted.
    accepted: Arc<dyn ClientCertVerifier>,
    /// The cluster name.
    name: ServerName<'static>,
}

impl ClusterVerifier {
    pub(super) fn new(
        name: ServerName<'static>,
        roots: RootCertStore,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, VerifierBuilderError> {
        let roots = Arc::new(roots);
        let dialled = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
        let accepted = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
            // Do not reveal the trusted CAs to unauthenticated clients.
            .clear_root_hint_subjects()
            .build()?;
        Ok(Self { dialled, accepted, name })
    }

    /// Checks that the certificate contains the cluster name.
    fn check_name(&self, end_entity: &CertificateDer<'_>) -> Result<(), Error> {
        let certificate = EndEntityCert::try_from(end_entity).map_err(|_| CertificateError::BadEncoding)?;
        let cluster_name = self.name.to_str();
        // A trailing dot does not change the name.
        let expected = cluster_name.strip_suffix('.').unwrap_or(&cluster_name);
        if certificate.valid_dns_names().any(|name| name.eq_ignore_ascii_case(expected)) {
            return Ok(());
        }

        let presented = certificate.valid_dns_names().map(|name| format!("{name:?}")).collect();
        Err(CertificateError::NotValidForNameContext { expected: self.name.clone(), presented }.into())
    }
}

/// Implements the signature verification methods, which rustls's client and server verifier traits have in
/// common. The methods delegate to the given field.
macro_rules! delegate_signatures {
    ($verifier:ident) => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            end_entity: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.$verifier.verify_tls12_signature(message, end_entity, signed)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            end_entity: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.$verifier.verify_tls13_signature(message, end_entity, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.$verifier.supported_verify_schemes()
        }
    };
}

impl ServerCertVerifier for ClusterVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.dialled.verify_server_cert(end_entity, intermediates, name, ocsp, now)?;
        // The standard verifier has checked the name too, but accepts wildcards.
        self.check_name(end_entity)?;
        Ok(verified)
    }

    delegate_signatures!(dialled);
}

impl ClientCertVerifier for ClusterVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.accepted.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.accepted.verify_client_cert(end_entity, intermediates, now)?;
        self.check_name(end_entity)?;
        Ok(verified)
    }

    delegate_signatures!(accepted);
}

impl Lifetime {
    /// Determines a certificate's validity period without parsing the certificate. Calls `verify` once with
    /// the earliest possible time and once with the latest. The resulting errors contain the start and the
    /// end of the validity period.
    pub(super) fn discover<T>(verify: impl Fn(UnixTime) -> Result<T, Error>) -> Option<Self> {
        use CertificateError::{ExpiredContext, NotValidYetContext};

        let earliest = UnixTime::since_unix_epoch(Duration::ZERO);
        let from = match verify(earliest) {
            Err(Error::InvalidCertificate(NotValidYetContext { not_before, .. })) => not_before.as_secs(),
            // Without a known start, the end is still useful.
            _ => 0,
        };

        let latest = UnixTime::since_unix_epoch(Duration::from_secs(u64::MAX));
        let until = match verify(latest) {
            Err(Error::InvalidCertificate(ExpiredContext { not_after, .. })) => not_after.as_secs(),
            _ => return None,
        };

        Some(Self { from: Duration::from_secs(from), until: Duration::from_secs(until) })
    }

    pub(super) fn expiry(self) -> Option<SystemTime> {
        SystemTime::UNIX_EPOCH.checked_add(self.until)
    }
}
