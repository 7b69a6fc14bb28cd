//! Verifies a server's certificate as libpq, PostgreSQL's own client library, does.
//!
//! The verifier in rustls follows the rules of the web. Databases often have certificates that break those
//! rules, such as the self-signed certificate from PostgreSQL's manual, which has only a common name.

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_cert::der::oid::db::{rfc4519, rfc5280};
use x509_cert::der::{Decode, Encode};
use x509_cert::name::{RdnSequence, RelativeDistinguishedName};
use x509_cert::{Certificate, TbsCertificate};

/// The trusted certificates.
#[derive(Debug)]
pub(super) struct Trust {
    roots: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
}

impl Trust {
    /// Returns `None` if no certificate is usable.
    pub(super) fn new(certificates: Vec<CertificateDer<'static>>) -> Option<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        (!roots.is_empty()).then_some(Self { roots, certificates })
    }
}

#[derive(Debug)]
pub(super) struct Verifier {
    /// `None` accepts any certificate. The server must still prove that it has the certificate's key, because
    /// channel binding relies on that proof.
    pub(super) trust: Option<Trust>,
    /// Whether the certificate must belong to the host's name, as with `sslmode=verify-full`.
    pub(super) checks_name: bool,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trust) = &self.trust else { return Ok(ServerCertVerified::assertion()) };

        let is_trusted_itself = trust.certificates.iter().any(|trusted| trusted == certificate);
        if is_trusted_itself {
            // rustls would refuse a server certificate that is also an authority.
            check_validity_period(certificate, now)?;
        } else {
            let parsed = ParsedCertificate::try_from(certificate)?;
            let algorithms = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&parsed, &trust.roots, intermediates, now, algorithms)?;
        }

        // rustls checks only the alternative names. If there are none, libpq accepts the common name.
        if self.checks_name && !is_named_by_common_name(certificate, &name.to_str()) {
            let parsed = ParsedCertificate::try_from(certificate)?;
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if ParsedCertificate::try_from(certificate).is_ok() {
            return crypto::verify_tls12_signature(message, certificate, signed, &self.algorithms);
        }

        // rustls cannot parse X.509 version 1. It can verify with a bare key, but only by the rules of TLS 1.3,
        // which allow fewer algorithms.
        let key = parse_fields(certificate)?.subject_public_key_info.subject_public_key;
        let matching_schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = matching_schemes.flat_map(|(_, algorithms)| algorithms.iter());

        let is_valid = algorithms.any(|algorithm| {
            algorithm.verify_signature(key.raw_bytes(), message, signed.signature()).is_ok()
        });
        if is_valid {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if ParsedCertificate::try_from(certificate).is_ok() {
            return crypto::verify_tls13_signature(message, certificate, signed, &self.algorithms);
        }

        // rustls cannot parse X.509 version 1, which `openssl x509 -req` produces before OpenSSL 3.2.
        let key_info = parse_fields(certificate)?.subject_public_key_info;
        let key = key_info.to_der().map_err(|_| CertificateError::BadEncoding)?;
        crypto::verify_tls13_signature_with_raw_key(message, &key.into(), signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns the signed fields of a certificate. Unlike rustls, this also parses X.509 version 1.
fn parse_fields(certificate: &CertificateDer<'_>) -> Result<TbsCertificate, CertificateError> {
    let parsed = Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed.tbs_certificate)
}

fn check_validity_period(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let validity = parse_fields(certificate)?.validity;
    if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
        return Err(CertificateError::NotValidYet);
    }
    if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

/// Whether the certificate has no alternative names, and its common name matches `host`.
fn is_named_by_common_name(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(fields) = parse_fields(certificate) else { return false };

    let mut extensions = fields.extensions.iter().flatten();
    let has_alternative_names =
        extensions.any(|extension| extension.extn_id == rfc5280::ID_CE_SUBJECT_ALT_NAME);
    if has_alternative_names {
        return false;
    }

    let RdnSequence(subject_parts) = &fields.subject;
    let mut attributes = subject_parts.iter().flat_map(|RelativeDistinguishedName(set)| set.iter());
    let common_name = attributes.find(|attribute| attribute.oid == rfc4519::CN);
    common_name.is_some_and(|attribute| name_matches_host(attribute.value.value(), host))
}

/// A name that starts with `*.` matches any first label of the host.
fn name_matches_host(name: &[u8], host: &str) -> bool {
    match (name.strip_prefix(b"*."), host.split_once('.')) {
        (Some(domain), Some((_, host_domain))) => domain.eq_ignore_ascii_case(host_domain.as_bytes()),
        _ => name.eq_ignore_ascii_case(host.as_bytes()),
    }
}
