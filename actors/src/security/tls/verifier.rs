//! Verifies, at both ends of a stream, that the peer's certificate belongs to the cluster.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use tokio_rustls::rustls;
use webpki::EndEntityCert;

use crate::security::lifetime::Lifetime;

/// A verifier that requires a certificate to be signed by a trusted CA and to contain the cluster name.
///
/// The name must match exactly. Unlike a browser, the verifier does not accept a wildcard such as
/// `*.shop.example` for `gossip.shop.example`, because that would admit a web server's certificate.
#[derive(Debug)]
pub(super) struct ClusterVerifier {
    pub(super) dialled: Arc<WebPkiServerVerifier>,
    pub(super) accepted: Arc<dyn ClientCertVerifier>,
    pub(super) name: ServerName<'static>,
}

impl ClusterVerifier {
    fn check_name(&self, end_entity: &CertificateDer<'_>) -> Result<(), Error> {
        let end_entity = EndEntityCert::try_from(end_entity).map_err(|_| CertificateError::BadEncoding)?;
        let expected = self.name.to_str();
        // A trailing dot does not change the name.
        let name = expected.strip_suffix('.').unwrap_or(&expected);
        if end_entity.valid_dns_names().any(|presented| presented.eq_ignore_ascii_case(name)) {
            return Ok(());
        }
        let presented = end_entity.valid_dns_names().map(|presented| format!("{presented:?}")).collect();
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
    pub(super) fn of(verify: impl Fn(UnixTime) -> Result<(), Error>) -> Option<Self> {
        use CertificateError::{ExpiredContext, NotValidYetContext};
        let at = |time| verify(UnixTime::since_unix_epoch(time));
        let from = match at(Duration::ZERO) {
            Err(Error::InvalidCertificate(NotValidYetContext { not_before, .. })) => not_before.as_secs(),
            _ => 0,
        };
        match at(Duration::from_secs(u64::MAX)) {
            Err(Error::InvalidCertificate(ExpiredContext { not_after, .. })) => {
                let [from, until] = [from, not_after.as_secs()].map(Duration::from_secs);
                Some(Self { from, until })
            }
            _ => None,
        }
    }

    pub(super) fn end(self) -> Option<SystemTime> {
        SystemTime::UNIX_EPOCH.checked_add(self.until)
    }
}
