//! The parser for certificates and keys: DER, and PEM whose line ends were damaged by environment variables, JSON,
//! charts or editors.
//!
//! A usual PEM parser repeats the line that it does not understand. Without line ends, that line is the whole key. So
//! no error here repeats its input.

use std::path::Path;

use tokio_rustls::rustls::pki_types::pem::{Error, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use zeroize::{Zeroize, Zeroizing};

use super::TlsError;

/// A format that is not supported, with the way to convert it.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unusable {
    /// A container with certificates and key, protected by a password.
    #[error("a PKCS#12 container; `openssl pkcs12 -nodes` gives what is in it as PEM")]
    Pkcs12,
    /// A container with certificates, as Windows and Java use it.
    #[error("a PKCS#7 container; `openssl pkcs7 -print_certs` gives what is in it as PEM")]
    Pkcs7,
    /// A key that is protected by a password.
    #[error("an encrypted key; `openssl pkey` decrypts it")]
    Encrypted,
    /// A key in the format of OpenSSH.
    #[error("a key in OpenSSH's own form; `ssh-keygen -p -m PKCS8` changes it to PEM")]
    OpenSsh,
    /// PEM with a beginning and without an end.
    #[error("cut off: a part of it has a BEGIN, and not the END that belongs to it")]
    CutOff,
    /// PEM in place of the path of a file.
    #[error("PEM itself, and no path of a file; `Tls::from_pem` takes it")]
    NoPath,
}

memberlist_protocol::debug_as_display!(Unusable);

/// All certificates in a file, or in the argument of that name.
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

/// The first key in a file, or in the argument of that name.
pub(super) fn key(from: &Path, bytes: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    let is = |form| TlsError::Unusable(from.to_owned(), form);
    let (text, mut other) = (text(bytes), None);
    for section in Sections(&text) {
        match section.map_err(is)? {
            ("ENCRYPTED PRIVATE KEY", _) => other = Some(Unusable::Encrypted),
            ("OPENSSH PRIVATE KEY", _) => other = Some(Unusable::OpenSsh),
            (label @ ("PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY"), body) => {
                // The older format of encrypted keys has a header in front of the key.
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

/// The beginning of a PEM section in base64.
const ENCODED: &[u8] = b"LS0tLS1CRUdJTi";

/// True if a path or a name is a certificate or a key by mistake, which must not be shown.
pub(super) fn is_pem(bytes: &[u8]) -> bool {
    find(bytes, BEGIN).is_some() || bytes.trim_ascii_start().starts_with(ENCODED)
}

/// The text of a file, as ASCII.
fn text(bytes: &[u8]) -> Zeroizing<Vec<u8>> {
    // Large enough from the start: a reallocation would leave a copy of a key in memory.
    let mut text = Zeroizing::new(Vec::with_capacity(bytes.len()));
    // PowerShell writes UTF-16, where every other byte is 0.
    text.extend(bytes.iter().filter(|byte| **byte != 0));
    // Kubernetes shows secrets in base64.
    if text.trim_ascii_start().starts_with(ENCODED)
        && let Ok(mut inner) = decode::<PrivatePkcs8KeyDer<'static>>("PRIVATE KEY", &text)
    {
        text = Zeroizing::new(inner.secret_pkcs8_der().to_vec());
        inner.zeroize();
    }
    text
}

/// The sections of a PEM file: the label and the contents of each. Line ends do not matter, nor does text between the sections.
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

/// Decodes a section with any line ends: line feeds, spaces, a literal `\n`, or nothing.
fn decode<T: PemObject>(label: &str, body: &[u8]) -> Result<T, Error> {
    let around = [format!("-----BEGIN {label}-----\n"), format!("\n-----END {label}-----\n")];
    let mut section = Zeroizing::new(Vec::with_capacity(body.len() + around[0].len() + around[1].len()));
    section.extend_from_slice(around[0].as_bytes());
    let mut rest = body.iter().copied().peekable();
    while let Some(byte) = rest.next() {
        if byte == b'\\' {
            // Base64 has no backslashes, so the next letter is not a part of it.
            rest.next_if(|next| matches!(next, b'n' | b'r' | b't'));
        } else if !byte.is_ascii_whitespace() && !matches!(byte, b'"' | b'\'') {
            section.push(byte);
        }
    }
    section.extend_from_slice(around[1].as_bytes());
    T::from_pem_slice(&section)
        .map_err(|_| Error::Base64Decode("between BEGIN and END is something else".into()))
}

/// The type of a DER file, by its first bytes.
enum Der {
    Certificate,
    Key,
    Other(Unusable),
}

impl Der {
    fn of(bytes: &[u8]) -> Option<Self> {
        /// The beginning of each name that RSA Laboratories gave: 1.2.840.113549.1.
        const PKCS: [u8; 7] = [0x2A, 0x86, 0x48, 0x86, 0xF7, 0x0D, 0x01];
        const SEQUENCE: u8 = 0x30;
        const INTEGER: u8 = 0x02;
        const NAME: u8 = 0x06;
        let [SEQUENCE, len, ..] = bytes else { return None };
        // A long length says first how many bytes it takes.
        let skipped = if *len < 0x80 { 2 } else { 2 + usize::from(*len & 0x7F) };
        let named = |name: &[u8], of: &[u8]| {
            name.strip_prefix(&PKCS).and_then(<[u8]>::first).is_some_and(|next| of.contains(next))
        };
        match bytes.get(skipped..)? {
            [INTEGER, 1, 3, SEQUENCE, ..] => Some(Self::Other(Unusable::Pkcs12)),
            [INTEGER, ..] => Some(Self::Key),
            [NAME, _, name @ ..] if named(name, &[7]) => Some(Self::Other(Unusable::Pkcs7)),
            // Both PKCS#5 and PKCS#12 have algorithms that encrypt by a password.
            [SEQUENCE, _, NAME, _, name @ ..] if named(name, &[5, 12]) => {
                Some(Self::Other(Unusable::Encrypted))
            }
            [SEQUENCE, ..] => Some(Self::Certificate),
            _ => None,
        }
    }
}
