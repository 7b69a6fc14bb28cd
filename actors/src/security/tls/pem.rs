//! Parses certificates and keys from DER or PEM. The parser tolerates PEM line breaks that were mangled by
//! environment variables, JSON, Helm charts or editors.
//!
//! A typical PEM parser quotes the line that it cannot parse. Without line breaks, that line would be the
//! whole private key. So no error in this module quotes its input.

use std::path::Path;

use tokio_rustls::rustls::pki_types::pem::{Error, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use zeroize::{Zeroize, Zeroizing};

use super::TlsError;

/// An unsupported certificate or key format. The error message explains how to convert it.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unusable {
    /// A PKCS#12 container, which holds certificates and a key protected by a password.
    #[error("it is a PKCS#12 container; convert it to PEM with `openssl pkcs12 -nodes`")]
    Pkcs12,
    /// A PKCS#7 certificate container, as used by Windows and Java.
    #[error("it is a PKCS#7 container; convert it to PEM with `openssl pkcs7 -print_certs`")]
    Pkcs7,
    /// A password-protected key.
    #[error("it is an encrypted key; decrypt it with `openssl pkey`")]
    Encrypted,
    /// A key in OpenSSH format.
    #[error("it is an OpenSSH key; convert it to PEM with `ssh-keygen -p -m PKCS8`")]
    OpenSsh,
    /// Truncated PEM, with a `BEGIN` line but no matching `END` line.
    #[error("it is truncated (a BEGIN line has no matching END line)")]
    CutOff,
    /// PEM data was passed where a file path was expected.
    #[error("it is PEM data instead of a file path; use `Tls::from_pem`")]
    NoPath,
}

memberlist_protocol::debug_as_display!(Unusable);

/// Parses all certificates in `bytes`. `from` is the name of the file or argument that supplied the bytes,
/// for use in error messages.
pub(super) fn certificates(from: &Path, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let is = |form| TlsError::Unusable(from.to_owned(), form);
    let (text, mut all) = (text(bytes), Vec::new());
    for section in Sections(&text) {
        match section.map_err(is)? {
            ("CERTIFICATE", body) => all.push(decode("CERTIFICATE", body).map_err(|e| broken(from, e))?),
            ("PKCS7", _) => return Err(is(Unusable::Pkcs7)),
            _ => {}
        }
    }
    match Der::of(bytes).filter(|_| all.is_empty()) {
        Some(Der::Certificate) => Ok(vec![bytes.to_vec().into()]),
        Some(Der::Other(form)) => Err(is(form)),
        Some(Der::Key) | None => Ok(all),
    }
}

/// Parses the first private key in `bytes`. `from` is the name of the file or argument that supplied the
/// bytes, for use in error messages.
pub(super) fn key(from: &Path, bytes: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    let is = |form| TlsError::Unusable(from.to_owned(), form);
    let (text, mut other) = (text(bytes), None);
    for section in Sections(&text) {
        match section.map_err(is)? {
            ("ENCRYPTED PRIVATE KEY", _) => other = Some(Unusable::Encrypted),
            ("OPENSSH PRIVATE KEY", _) => other = Some(Unusable::OpenSsh),
            (label @ ("PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY"), body) => {
                // In the legacy format, an encrypted key starts with this header.
                if find(body, b"Proc-Type:").is_none() {
                    return decode(label, body).map_err(|error| broken(from, error));
                }
                other = Some(Unusable::Encrypted);
            }
            _ => {}
        }
    }
    let nothing = || broken(from, Error::NoItemsFound);
    match (other, Der::of(bytes)) {
        (Some(form), _) | (None, Some(Der::Other(form))) => Err(is(form)),
        (None, Some(Der::Key)) => PrivateKeyDer::try_from(bytes.to_vec()).map_err(|_| nothing()),
        (None, _) => Err(nothing()),
    }
}

fn broken(from: &Path, error: Error) -> TlsError {
    TlsError::Pem(from.to_owned(), error)
}

/// The beginning of a PEM section.
const BEGIN: &[u8] = b"-----BEGIN ";

/// The prefix by which base64-encoded PEM is recognized. It is the base64 encoding of the start of `BEGIN`.
const BEGIN_BASE64: &[u8] = b"LS0tLS1CRUdJTi";

/// Returns true if `bytes` look like PEM data. A caller may pass PEM data by mistake in place of a path or a
/// name. Such data must not be quoted in errors.
pub(super) fn is_pem(bytes: &[u8]) -> bool {
    find(bytes, BEGIN).is_some() || bytes.trim_ascii_start().starts_with(BEGIN_BASE64)
}

/// Normalizes a file's contents to ASCII PEM.
fn text(bytes: &[u8]) -> Zeroizing<Vec<u8>> {
    // Allocate the full size up front, because a reallocation would leave a copy of the key in memory.
    let mut text = Zeroizing::new(Vec::with_capacity(bytes.len()));
    // PowerShell writes UTF-16, where every other byte is 0.
    text.extend(bytes.iter().filter(|byte| **byte != 0));
    // Kubernetes shows secrets in base64.
    if text.trim_ascii_start().starts_with(BEGIN_BASE64)
        && let Ok(mut inner) = decode::<PrivatePkcs8KeyDer<'static>>("PRIVATE KEY", &text)
    {
        text = Zeroizing::new(inner.secret_pkcs8_der().to_vec());
        inner.zeroize();
    }
    text
}

/// An iterator over the label and body of each PEM section. It ignores line breaks and any text between
/// sections.
struct Sections<'a>(&'a [u8]);

impl<'a> Iterator for Sections<'a> {
    type Item = Result<(&'a str, &'a [u8]), Unusable>;

    fn next(&mut self) -> Option<Self::Item> {
        let (_, rest) = split(self.0, BEGIN)?;
        let section = || {
            let (label, rest) = split(rest, b"-----")?;
            let (body, rest) = split(rest, b"-----END ")?;
            let (end, rest) = split(rest, b"-----")?;
            Some((std::str::from_utf8(label).ok().filter(|_| label == end)?, body, rest))
        };
        let Some((label, body, rest)) = section() else {
            self.0 = &[];
            return Some(Err(Unusable::CutOff));
        };
        self.0 = rest;
        Some(Ok((label, body)))
    }
}

fn find(text: &[u8], what: &[u8]) -> Option<usize> {
    text.windows(what.len()).position(|part| part == what)
}

fn split<'a>(text: &'a [u8], mark: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    find(text, mark).map(|at| (&text[..at], &text[at + mark.len()..]))
}

/// Decodes the body of a PEM section. Its lines may be separated by line feeds, spaces or a literal `\n`, or
/// may have no separator.
fn decode<T: PemObject>(label: &str, body: &[u8]) -> Result<T, Error> {
    let around = [format!("-----BEGIN {label}-----\n"), format!("\n-----END {label}-----\n")];
    let mut section = Zeroizing::new(Vec::with_capacity(body.len() + around[0].len() + around[1].len()));
    section.extend_from_slice(around[0].as_bytes());
    let mut rest = body.iter().copied().peekable();
    while let Some(byte) = rest.next() {
        if byte == b'\\' {
            // Base64 has no backslashes, so this is an escape sequence. Skip its letter too.
            rest.next_if(|next| matches!(next, b'n' | b'r' | b't'));
        } else if !byte.is_ascii_whitespace() && !matches!(byte, b'"' | b'\'') {
            section.push(byte);
        }
    }
    section.extend_from_slice(around[1].as_bytes());
    T::from_pem_slice(&section)
        .map_err(|_| Error::Base64Decode("invalid base64 between BEGIN and END".into()))
}

/// The type of a DER file, detected from its first bytes.
enum Der {
    Certificate,
    Key,
    Other(Unusable),
}

impl Der {
    fn of(bytes: &[u8]) -> Option<Self> {
        /// The OID prefix of the PKCS standards: 1.2.840.113549.1.
        const PKCS: [u8; 7] = [0x2A, 0x86, 0x48, 0x86, 0xF7, 0x0D, 0x01];
        const SEQUENCE: u8 = 0x30;
        const INTEGER: u8 = 0x02;
        const OID: u8 = 0x06;
        let [SEQUENCE, len, ..] = bytes else { return None };
        // In the long form, the first length byte gives the number of length bytes that follow.
        let skipped = if *len < 0x80 { 2 } else { 2 + usize::from(*len & 0x7F) };
        let named = |name: &[u8], of: &[u8]| {
            name.strip_prefix(&PKCS).and_then(<[u8]>::first).is_some_and(|next| of.contains(next))
        };
        match bytes.get(skipped..)? {
            [INTEGER, 1, 3, SEQUENCE, ..] => Some(Self::Other(Unusable::Pkcs12)),
            [INTEGER, ..] => Some(Self::Key),
            [OID, _, name @ ..] if named(name, &[7]) => Some(Self::Other(Unusable::Pkcs7)),
            // Both PKCS#5 and PKCS#12 define password-based encryption algorithms.
            [SEQUENCE, _, OID, _, name @ ..] if named(name, &[5, 12]) => {
                Some(Self::Other(Unusable::Encrypted))
            }
            [SEQUENCE, ..] => Some(Self::Certificate),
            _ => None,
        }
    }
}
