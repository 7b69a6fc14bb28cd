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

/// The beginning of a PEM section.
const BEGIN: &[u8] = b"-----BEGIN ";

/// The prefix by which base64-encoded PEM is recognized. It is the base64 encoding of the start of `BEGIN`.
const BEGIN_BASE64: &[u8] = b"LS0tLS1CRUdJTi";

/// Parses all certificates in `bytes`. `source` is the name of the file or argument that supplied the bytes,
/// for use in error messages.
pub(super) fn certificates(source: &Path, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = normalize(bytes);
    let mut certificates = Vec::new();
    for section in Sections::new(&text) {
        let Section { label, body } = section.map_err(|format| unusable(source, format))?;
        match label {
            "CERTIFICATE" => {
                let certificate = decode(label, body).map_err(|error| invalid_pem(source, error))?;
                certificates.push(certificate);
            }
            "PKCS7" => return Err(unusable(source, Unusable::Pkcs7)),
            _ => {}
        }
    }
    if !certificates.is_empty() {
        return Ok(certificates);
    }

    // No PEM section has a certificate, so try the binary encoding. The caller reports an empty list as an error.
    match DerKind::detect(bytes) {
        Some(DerKind::Certificate) => Ok(vec![bytes.to_vec().into()]),
        Some(DerKind::Unsupported(format)) => Err(unusable(source, format)),
        Some(DerKind::Key) | None => Ok(Vec::new()),
    }
}

/// Parses the first private key in `bytes`. `source` is the name of the file or argument that supplied the
/// bytes, for use in error messages.
pub(super) fn key(source: &Path, bytes: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = normalize(bytes);
    // An unsupported key is an error only if no supported key follows it.
    let mut unsupported_format = None;
    for section in Sections::new(&text) {
        let Section { label, body } = section.map_err(|format| unusable(source, format))?;
        match label {
            "ENCRYPTED PRIVATE KEY" => unsupported_format = Some(Unusable::Encrypted),
            "OPENSSH PRIVATE KEY" => unsupported_format = Some(Unusable::OpenSsh),
            "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" => {
                // In the legacy format, an encrypted key starts with this header.
                let is_encrypted = find(body, b"Proc-Type:").is_some();
                if !is_encrypted {
                    return decode(label, body).map_err(|error| invalid_pem(source, error));
                }
                unsupported_format = Some(Unusable::Encrypted);
            }
            _ => {}
        }
    }
    if let Some(format) = unsupported_format {
        return Err(unusable(source, format));
    }

    // No PEM section has a key, so try the binary encoding.
    let key = match DerKind::detect(bytes) {
        Some(DerKind::Key) => PrivateKeyDer::try_from(bytes.to_vec()).ok(),
        Some(DerKind::Unsupported(format)) => return Err(unusable(source, format)),
        Some(DerKind::Certificate) | None => None,
    };
    key.ok_or_else(|| invalid_pem(source, Error::NoItemsFound))
}

fn unusable(source: &Path, format: Unusable) -> TlsError {
    TlsError::Unusable(source.to_owned(), format)
}

fn invalid_pem(source: &Path, error: Error) -> TlsError {
    TlsError::Pem(source.to_owned(), error)
}

/// Returns true if `bytes` look like PEM data. A caller may pass PEM data by mistake in place of a path or a
/// name. Such data must not be quoted in errors.
pub(super) fn is_pem(bytes: &[u8]) -> bool {
    find(bytes, BEGIN).is_some() || is_base64_pem(bytes)
}

fn is_base64_pem(bytes: &[u8]) -> bool {
    bytes.trim_ascii_start().starts_with(BEGIN_BASE64)
}

/// Normalizes a file's contents to ASCII PEM.
fn normalize(bytes: &[u8]) -> Zeroizing<Vec<u8>> {
    // Allocate the full size up front, because a reallocation would leave a copy of the key in memory.
    let mut text = Zeroizing::new(Vec::with_capacity(bytes.len()));
    // PowerShell writes UTF-16, where every other byte is 0.
    text.extend(bytes.iter().filter(|byte| **byte != 0));

    // Kubernetes shows secrets in base64. Decoding the text as the body of a key section removes that layer,
    // because the decoder does not look at the resulting bytes.
    if is_base64_pem(&text)
        && let Ok(mut decoded) = decode::<PrivatePkcs8KeyDer<'static>>("PRIVATE KEY", &text)
    {
        text = Zeroizing::new(decoded.secret_pkcs8_der().to_vec());
        decoded.zeroize();
    }
    text
}

/// A PEM section: `-----BEGIN label----- body -----END label-----`.
struct Section<'a> {
    label: &'a str,
    body: &'a [u8],
}

/// An iterator over PEM sections. It ignores line breaks and any text between sections.
struct Sections<'a> {
    remaining: &'a [u8],
}

impl<'a> Sections<'a> {
    fn new(text: &'a [u8]) -> Self {
        Self { remaining: text }
    }

    /// Returns the text before the next `marker`, and continues after that marker.
    fn take_until(&mut self, marker: &[u8]) -> Option<&'a [u8]> {
        let position = find(self.remaining, marker)?;
        let before = &self.remaining[..position];
        self.remaining = &self.remaining[position + marker.len()..];
        Some(before)
    }

    /// Reads the section whose [`BEGIN`] has just been passed. Returns `None` if it has no matching end.
    fn take_section(&mut self) -> Option<Section<'a>> {
        let label = self.take_until(b"-----")?;
        let body = self.take_until(b"-----END ")?;
        let end_label = self.take_until(b"-----")?;
        if label != end_label {
            return None;
        }
        Some(Section { label: std::str::from_utf8(label).ok()?, body })
    }
}

impl<'a> Iterator for Sections<'a> {
    type Item = Result<Section<'a>, Unusable>;

    fn next(&mut self) -> Option<Self::Item> {
        self.take_until(BEGIN)?;
        let Some(section) = self.take_section() else {
            self.remaining = &[];
            return Some(Err(Unusable::CutOff));
        };
        Some(Ok(section))
    }
}

fn find(text: &[u8], pattern: &[u8]) -> Option<usize> {
    text.windows(pattern.len()).position(|window| window == pattern)
}

/// Decodes the body of a PEM section. Its lines may be separated by line feeds, spaces or a literal `\n`, or
/// may have no separator.
fn decode<T: PemObject>(label: &str, body: &[u8]) -> Result<T, Error> {
    let header = format!("-----BEGIN {label}-----\n");
    let footer = format!("\n-----END {label}-----\n");

    // Rebuild a well-formed section, which the parser of rustls accepts.
    let max_len = header.len() + body.len() + footer.len();
    let mut section = Zeroizing::new(Vec::with_capacity(max_len));
    section.extend_from_slice(header.as_bytes());
    append_base64(body, &mut section);
    section.extend_from_slice(footer.as_bytes());

    T::from_pem_slice(&section)
        .map_err(|_| Error::Base64Decode("invalid base64 between BEGIN and END".into()))
}

/// Appends `body` to `output`, without its whitespace, quotes and escape sequences.
fn append_base64(body: &[u8], output: &mut Vec<u8>) {
    let mut bytes = body.iter().copied().peekable();
    while let Some(byte) = bytes.next() {
        if byte == b'\\' {
            // Base64 has no backslashes, so this is an escape sequence. Skip its letter too.
            bytes.next_if(|letter| matches!(letter, b'n' | b'r' | b't'));
        } else if !byte.is_ascii_whitespace() && !matches!(byte, b'"' | b'\'') {
            output.push(byte);
        }
    }
}

// The tags of ASN.1 values. In DER, each value consists of its tag, its length and its contents.
const INTEGER: u8 = 0x02;
const OID: u8 = 0x06;
const SEQUENCE: u8 = 0x30;

/// If this bit of a DER length byte is set, the other bits give the number of length bytes that follow.
const LONG_LENGTH_FLAG: u8 = 0x80;

/// The OID prefix of the PKCS standards: 1.2.840.113549.1.
const PKCS_OID_PREFIX: [u8; 7] = [0x2A, 0x86, 0x48, 0x86, 0xF7, 0x0D, 0x01];

/// The contents of a file in the binary DER encoding.
enum DerKind {
    Certificate,
    Key,
    Unsupported(Unusable),
}

impl DerKind {
    /// Tells the formats apart by the first value inside the file's outer sequence.
    fn detect(bytes: &[u8]) -> Option<Self> {
        match sequence_contents(bytes)? {
            // A PKCS#12 container starts with its version: a one-byte integer with the value 3.
            [INTEGER, 1, 3, SEQUENCE, ..] => Some(Self::Unsupported(Unusable::Pkcs12)),
            [INTEGER, ..] => Some(Self::Key),
            [OID, _, oid @ ..] if pkcs_number(oid) == Some(7) => Some(Self::Unsupported(Unusable::Pkcs7)),
            // Both PKCS#5 and PKCS#12 define password-based encryption algorithms.
            [SEQUENCE, _, OID, _, oid @ ..] if matches!(pkcs_number(oid), Some(5 | 12)) => {
                Some(Self::Unsupported(Unusable::Encrypted))
            }
            [SEQUENCE, ..] => Some(Self::Certificate),
            _ => None,
        }
    }
}

/// Returns the bytes after the tag and the length of a DER sequence, or `None` if `bytes` is not a sequence.
fn sequence_contents(bytes: &[u8]) -> Option<&[u8]> {
    let [SEQUENCE, length_byte, rest @ ..] = bytes else { return None };
    if length_byte & LONG_LENGTH_FLAG == 0 {
        return Some(rest);
    }
    let further_length_bytes = usize::from(length_byte & !LONG_LENGTH_FLAG);
    rest.get(further_length_bytes..)
}

/// Returns the number of the PKCS standard that defines `oid`, such as 7 for PKCS#7.
fn pkcs_number(oid: &[u8]) -> Option<u8> {
    oid.strip_prefix(&PKCS_OID_PREFIX)?.first().copied()
}
