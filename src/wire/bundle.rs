//! Bundles pack several application messages for the same node into one packet. Each message (a "part") is
//! tagged with its kind.
//!
//! ```text
//! part:  kind length   payload length (2)   kind   payload
//! ```
//!
//! Untyped messages have an empty kind. If a part has the same kind as the previous part, the kind is omitted
//! and its length is [`SAME`].

use bytes::Bytes;

use super::WireError;

old_names!(wire::bundle);

/// Maximum length of a message kind, in bytes.
pub const MAX_KIND: usize = 64;

/// A special value of the kind-length field, which means that a part has the same kind as the previous part.
pub const SAME: u8 = 255;

/// Size of a part's header, in bytes.
const HEADER_LEN: usize = 3;

/// The size limit for sharing a bundle's buffer, in bytes. Up to this bundle size, all payloads are returned
/// as slices of the buffer. In a larger bundle, small payloads are copied, so that they do not keep the whole
/// buffer alive.
const MAX_SHARED_LEN: usize = 4096;

/// Returns the encoded size of one message in a bundle, given the lengths of its kind and payload.
pub const fn part_len(kind: usize, bytes: usize) -> usize {
    HEADER_LEN + kind + bytes
}

/// A builder for a [`Bundle`].
#[derive(Debug, Default)]
pub struct Bundler {
    bytes: Vec<u8>,
    parts: usize,
    /// The offset and length, within the buffer, of the message kind that was written most recently.
    kind: (usize, usize),
}

impl Bundler {
    /// Creates an empty builder that reuses the allocation of `bytes`.
    pub fn reuse(mut bytes: Vec<u8>) -> Self {
        bytes.clear();
        Self { bytes, ..Self::default() }
    }

    /// Appends a message unless the bundle would then exceed `room` bytes. Returns whether the message was
    /// added.
    pub fn push(&mut self, kind: &str, bytes: &[u8], room: usize) -> bool {
        let (at, len) = self.kind;
        let same = self.parts > 0 && self.bytes.get(at..at + len) == Some(kind.as_bytes());
        let written = if same { 0 } else { kind.len() };
        let end = self.bytes.len() + part_len(written, bytes.len());
        let (Ok(kind_len), Ok(bytes_len)) = (u8::try_from(kind.len()), u16::try_from(bytes.len())) else {
            return false;
        };
        if end > room || kind.len() > MAX_KIND {
            return false;
        }
        let [low, high] = bytes_len.to_le_bytes();
        self.bytes.extend_from_slice(&[if same { SAME } else { kind_len }, low, high]);
        if !same {
            self.kind = (self.bytes.len(), kind.len());
            self.bytes.extend_from_slice(kind.as_bytes());
        }
        self.bytes.extend_from_slice(bytes);
        self.parts += 1;
        true
    }

    /// Returns the number of messages added so far.
    pub fn parts(&self) -> usize {
        self.parts
    }

    /// Returns the encoded bundle.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the underlying buffer, for [`reuse`](Self::reuse).
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }
}

/// A validated bundle of application messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bundle(Bytes);

impl Bundle {
    /// Creates a bundle that contains a single message.
    pub fn of(kind: &str, bytes: &[u8]) -> Self {
        let mut bundler = Bundler::default();
        bundler.push(kind, bytes, usize::MAX);
        Self(bundler.bytes.into())
    }

    /// Validates and copies an encoded bundle.
    ///
    /// # Errors
    /// - [`WireError::Empty`] if there are no parts.
    /// - [`WireError::Truncated`] if a part is incomplete.
    /// - [`WireError::Name`] if a kind is too long or not UTF-8, or if the first part uses [`SAME`].
    pub fn read(bytes: &[u8]) -> Result<Self, WireError> {
        if bytes.is_empty() {
            return Err(WireError::Empty);
        }
        let (mut rest, mut first) = (bytes, true);
        while let Some((part, after)) = split(rest)? {
            if part.same && first {
                return Err(WireError::Name);
            }
            std::str::from_utf8(part.kind).map_err(|_| WireError::Name)?;
            (rest, first) = (after, false);
        }
        Ok(Self(Bytes::copy_from_slice(bytes)))
    }

    /// Returns the encoded bundle.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the number of messages in the bundle.
    pub fn count(&self) -> usize {
        self.split().count()
    }

    /// Returns the kinds of the messages in order. Consecutive messages of the same kind yield that kind only
    /// once.
    pub fn kinds(&self) -> impl Iterator<Item = &str> {
        self.split().filter(|part| !part.same).filter_map(|part| std::str::from_utf8(part.kind).ok())
    }

    fn split(&self) -> impl Iterator<Item = Part<'_>> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let (part, after) = split(rest).ok().flatten()?;
            rest = after;
            Some(part)
        })
    }

    /// Returns the kind and payload of each message in the bundle, in order.
    pub fn parts(&self) -> BundleParts<'_> {
        BundleParts { all: &self.0, at: 0, kind: "" }
    }
}

/// An iterator over the parts of a [`Bundle`].
#[derive(Debug)]
pub struct BundleParts<'a> {
    all: &'a Bytes,
    at: usize,
    kind: &'a str,
}

impl<'a> Iterator for BundleParts<'a> {
    type Item = (&'a str, Bytes);

    fn next(&mut self) -> Option<Self::Item> {
        // The bundle was validated when it was read.
        let (part, after) = split(self.all.get(self.at..)?).ok().flatten()?;
        self.at = self.all.len() - after.len();
        if !part.same {
            self.kind = std::str::from_utf8(part.kind).ok()?;
        }
        let shared = self.all.len() <= MAX_SHARED_LEN || part.bytes.len() >= self.all.len() / 16;
        let bytes = if shared { self.all.slice_ref(part.bytes) } else { Bytes::copy_from_slice(part.bytes) };
        Some((self.kind, bytes))
    }
}

struct Part<'a> {
    same: bool,
    kind: &'a [u8],
    bytes: &'a [u8],
}

fn split(bytes: &[u8]) -> Result<Option<(Part<'_>, &[u8])>, WireError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let (&[kind_len, low, high], rest) =
        bytes.split_first_chunk::<HEADER_LEN>().ok_or(WireError::Truncated)?;
    let same = kind_len == SAME;
    let kind_len = if same { 0 } else { usize::from(kind_len) };
    if kind_len > MAX_KIND {
        return Err(WireError::Name);
    }
    let (kind, rest) = rest.split_at_checked(kind_len).ok_or(WireError::Truncated)?;
    let len = usize::from(u16::from_le_bytes([low, high]));
    let (bytes, rest) = rest.split_at_checked(len).ok_or(WireError::Truncated)?;
    Ok(Some((Part { same, kind, bytes }, rest)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(bundler: &Bundler) -> Vec<(String, Bytes)> {
        let bundle = Bundle::read(bundler.as_bytes()).unwrap();
        bundle.parts().map(|(kind, bytes)| (kind.to_owned(), bytes)).collect()
    }

    #[test]
    fn parts_are_read_as_written_and_repeat_no_kind() {
        let mut bundler = Bundler::default();
        let parts = [("a/1", "one"), ("a/1", ""), ("", "raw"), ("", "more"), ("a/1", "two")];
        for (kind, bytes) in parts {
            assert!(bundler.push(kind, bytes.as_bytes(), 1000));
        }
        let expected = parts.map(|(kind, bytes)| (kind.to_owned(), Bytes::from(bytes)));
        assert_eq!((of(&bundler), bundler.parts()), (expected.to_vec(), 5));
        assert_eq!(bundler.as_bytes().len(), 5 * HEADER_LEN + 2 * 3 + 3 + 3 + 4 + 3);
        let bundle = Bundle::read(bundler.as_bytes()).unwrap();
        assert_eq!((bundle.kinds().collect::<Vec<_>>(), bundle.count()), (vec!["a/1", "", "a/1"], 5));
    }

    #[test]
    fn golden_bytes_of_parts() {
        let mut bundler = Bundler::default();
        for (kind, bytes) in [("", "hi"), ("", "ho"), ("k", "1"), ("k", "2")] {
            assert!(bundler.push(kind, bytes.as_bytes(), 1000));
        }
        let golden = b"\x00\x02\x00hi\xff\x02\x00ho\x01\x01\x00k1\xff\x01\x002";
        assert_eq!(bundler.as_bytes(), golden);
    }

    #[test]
    fn part_that_does_not_fit_is_omitted() {
        let mut bundler = Bundler::reuse(vec![1; 10]);
        assert!(bundler.push("", b"12345", 8) && !bundler.push("", b"", 10));
        assert!(!bundler.push("", &[0; 70_000], usize::MAX) && !bundler.push(&"k".repeat(65), b"", 1000));
        assert!(bundler.push("", b"", 11));
        assert_eq!(of(&bundler).len(), 2);
    }

    #[test]
    fn truncated_or_invalid_parts_are_rejected() {
        let whole = b"\x02\x03\x00ab123\xff\x01\x00x";
        assert!(Bundle::read(whole).is_ok());
        for cut in (0..whole.len()).filter(|cut| *cut != 8) {
            assert!(Bundle::read(&whole[..cut]).is_err(), "{cut}");
        }
        assert_eq!(
            Bundle::read(b"\xff\x00\x00"),
            Err(WireError::Name),
            "the first part has no kind to repeat"
        );
        assert_eq!(Bundle::read(b"\x01\x00\x00\xff"), Err(WireError::Name));
        let long = [&[65, 0, 0][..], &[b'k'; 65]].concat();
        assert_eq!(Bundle::read(&long), Err(WireError::Name));
    }

    #[test]
    fn part_shares_the_memory_of_its_packet_unless_that_is_wasteful() {
        let mut bundler = Bundler::default();
        assert!(bundler.push("", &[1; 100], usize::MAX) && bundler.push("", &[2; 60_000], usize::MAX));
        let bundle = Bundle::read(bundler.as_bytes()).unwrap();
        let inside = |bytes: &Bytes| bundle.as_bytes().as_ptr_range().contains(&bytes.as_ptr());
        let shared: Vec<bool> = bundle.parts().map(|(_, bytes)| inside(&bytes)).collect();
        assert_eq!(shared, [false, true]);
        let small = Bundle::of("k", &[1; 10]);
        assert!(small.parts().all(|(_, bytes)| small.as_bytes().as_ptr_range().contains(&bytes.as_ptr())));
    }
}
