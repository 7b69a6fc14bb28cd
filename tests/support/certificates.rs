//! Certificate authorities and certificates, generated for each test.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist::Tls;
use actix_memberlist::tls::TlsError;
use actix_memberlist::tls::rustls::crypto::{CryptoProvider, ring};
use actix_memberlist::tls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use actix_memberlist::tls::rustls::server::WebPkiClientVerifier;
use actix_memberlist::tls::rustls::version::TLS13;
use actix_memberlist::tls::rustls::{ClientConfig, RootCertStore, ServerConfig};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    date_time_ymd,
};

/// The name in the certificates of a cluster's nodes.
pub const NAME: &str = "shop.internal";

/// A certificate and its private key.
pub struct Certified {
    /// The certificate and its intermediates.
    pub chain: Vec<CertificateDer<'static>>,
    /// The private key.
    pub key: KeyPair,
    pem: String,
}

impl Certified {
    /// Returns the private key in the format of rustls.
    pub fn key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.key.serialize_der().into())
    }

    /// Returns the certificate and the key as PEM.
    pub fn pem(&self) -> (String, String) {
        (self.pem.clone(), self.key.serialize_pem())
    }

    /// Returns TLS settings that use this certificate and trust `authorities`.
    pub fn trusting(&self, name: &str, authorities: &[&Authority]) -> Result<Tls, TlsError> {
        let authorities = authorities.iter().map(|authority| authority.certificate()).collect();
        Tls::mutual(name, self.chain.clone(), self.key(), authorities)
    }
}

static NUMBER: AtomicU64 = AtomicU64::new(0);

/// A certificate authority.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    /// Creates an authority with a new key.
    pub fn new() -> Self {
        let mut params = CertificateParams::default();
        // Use a unique name, because authorities with the same name differ only in their signatures.
        let name = format!("authority {}", NUMBER.fetch_add(1, Relaxed));
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");
        Self(CertifiedIssuer::self_signed(params, key).expect("a certificate"))
    }

    /// Returns the authority's certificate.
    pub fn certificate(&self) -> CertificateDer<'static> {
        self.0.as_ref().der().clone()
    }

    /// Returns the authority's certificate as PEM.
    pub fn pem(&self) -> String {
        self.0.as_ref().pem()
    }

    /// Issues a certificate for the names or addresses. `change` modifies the parameters before signing.
    pub fn sign(&self, names: &[&str], change: impl FnOnce(&mut CertificateParams)) -> Certified {
        let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).expect("valid names");
        change(&mut params);
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.0).expect("a certificate");
        Certified { chain: vec![certificate.der().clone()], key, pem: certificate.pem() }
    }

    /// Returns TLS settings with a valid certificate.
    pub fn tls(&self) -> Tls {
        self.sign(&[NAME], |_| ()).trusting(NAME, &[self]).expect("a valid certificate")
    }

    /// Issues an expired certificate.
    pub fn expired(&self) -> Certified {
        self.sign(&[NAME], |params| {
            params.not_before = date_time_ymd(2000, 1, 1);
            params.not_after = date_time_ymd(2001, 1, 1);
        })
    }

    /// Issues a certificate that is not valid yet.
    pub fn early(&self) -> Certified {
        self.sign(&[NAME], |params| params.not_before = date_time_ymd(3000, 1, 1))
    }

    /// Issues a certificate that is valid for servers only.
    pub fn of_server(&self) -> Certified {
        self.sign(&[NAME], |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth])
    }

    fn roots(&self) -> Arc<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate()).expect("a valid certificate");
        Arc::new(roots)
    }

    /// Returns a rustls client configuration that trusts this authority, with an optional client certificate.
    pub fn client(&self, own: Option<&Certified>) -> ClientConfig {
        let builder = ClientConfig::builder_with_provider(provider());
        let builder = builder.with_protocol_versions(&[&TLS13]).expect("a version");
        let builder = builder.with_root_certificates(self.roots());
        match own {
            Some(own) => builder.with_client_auth_cert(own.chain.clone(), own.key()).expect("a valid key"),
            None => builder.with_no_client_auth(),
        }
    }

    /// Returns a rustls server configuration that uses `own` and accepts client certificates from this
    /// authority.
    pub fn server(&self, own: &Certified) -> ServerConfig {
        let provider = provider();
        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots(), provider.clone());
        let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
        let builder = builder.expect("a version").with_client_cert_verifier(verifier.build().expect("roots"));
        builder.with_single_cert(own.chain.clone(), own.key()).expect("a valid key")
    }
}

impl Default for Authority {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns the crypto provider that the library uses.
#[allow(deprecated)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}
