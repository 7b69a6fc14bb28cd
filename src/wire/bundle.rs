//! Bundles pack several application messages for the same node into one packet. Each message (a "part") is
//! tagged with its kind.
//!
//! ```text
//! part:  kind length   payload length (2)   kind   payload
//! ```
//!
//! Untyped messages have an empty kind. If a part has the same kind as the previous part, the kind is omitted
//! and its length is [`SAME`].

use std::ops::Range;

use bytes::Bytes;

use super::WireError;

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

/// A payload counts as small if its bundle is at least this many times as large.
const SMALL_PAYLOAD_RATIO: usize = 16;

/// Returns the encoded size of one message in a bundle, given the lengths of its kind and payload.
pub const fn part_len(kind_len: usize, payload_len: usize) -> usize {
    HEADER_LEN + kind_len + payload_len
}

/// A builder for a [`Bundle`].
#[derive(Debug, Default)]
pub struct Bundler {
    bytes: Vec<u8>,
    parts: usize,
    /// The position in `bytes` of the message kind that was written most recently.
    last_kind: Range<usize>,
}

impl Bundler {
    /// Creates an empty builder that reuses the allocation of `bytes`.
    pub fn reuse(mut bytes: Vec<u8>) -> Self {
        bytes.clear();
        Self { bytes, ..Self::default() }
    }

    /// Appends a message unless the bundle would then exceed `max_size` bytes. Returns whether the message
    /// was added.
    pub fn push(&mut self, kind: &str, payload: &[u8], max_size: usize) -> bool {
        if kind.len() > MAX_KIND {
            return false;
        }
        let Ok(payload_len) = u16::try_from(payload.len()) else { return false };

        let repeats_kind = self.parts > 0 && self.bytes.get(self.last_kind.clone()) == Some(kind.as_bytes());
        let encoded_kind_len = if repeats_kind { 0 } else { kind.len() };
        if self.bytes.len() + part_len(encoded_kind_len, payload.len()) > max_size {
            return false;
        }

        let kind_len_field = if repeats_kind { SAME } else { kind.len() as u8 };
        let [low, high] = payload_len.to_le_bytes();
        self.bytes.extend_from_slice(&[kind_len_field, low, high]);
        if !repeats_kind {
            let kind_start = self.bytes.len();
            self.last_kind = kind_start..kind_start + kind.len();
            self.bytes.extend_from_slice(kind.as_bytes());
        }
        self.bytes.extend_from_slice(payload);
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
    /// Creates a bundle that contains a single message. The bundle is empty if `kind` exceeds [`MAX_KIND`] bytes,
    /// or if `payload` exceeds 65,535 bytes.
    pub fn of(kind: &str, payload: &[u8]) -> Self {
        let mut bundler = Bundler::default();
        bundler.push(kind, payload, usize::MAX);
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

        let mut rest = bytes;
        let mut is_first = true;
        while let Some((part, after_part)) = split_part(rest)? {
            if part.repeats_kind && is_first {
                return Err(WireError::Name);
            }
            std::str::from_utf8(part.kind).map_err(|_| WireError::Name)?;
            rest = after_part;
            is_first = false;
        }
        Ok(Self(Bytes::copy_from_slice(bytes)))
    }

    /// Returns the encoded bundle.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the number of messages in the bundle.
    pub fn count(&self) -> usize {
        self.raw_parts().count()
    }

    /// Returns the kinds of the messages in order. Consecutive messages of the same kind yield that kind only
    /// once.
    pub fn kinds(&self) -> impl Iterator<Item = &str> {
        self.raw_parts()
            .filter(|part| !part.repeats_kind)
            .filter_map(|part| std::str::from_utf8(part.kind).ok())
    }

    fn raw_parts(&self) -> impl Iterator<Item = RawPart<'_>> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let Ok(Some((part, after_part))) = split_part(rest) else { return None };
            rest = after_part;
            Some(part)
        })
    }

    /// Returns the kind and payload of each message in the bundle, in order.
    pub fn parts(&self) -> BundleParts<'_> {
        BundleParts { bundle: &self.0, offset: 0, kind: "" }
    }
}

/// An iterator over the parts of a [`Bundle`].
#[derive(Debug)]
pub struct BundleParts<'a> {
    bundle: &'a Bytes,
    /// The offset of the next part.
    offset: usize,
    /// The kind of the previous part.
    kind: &'a str,
}

impl<'a> Iterator for BundleParts<'a> {
    type Item = (&'a str, Bytes);

    fn next(&mut self) -> Option<Self::Item> {
        // The bundle was validated when it was read, so none of the errors below can occur.
        let rest = self.bundle.get(self.offset..)?;
        let Ok(Some((part, after_part))) = split_part(rest) else { return None };
        self.offset = self.bundle.len() - after_part.len();
        if !part.repeats_kind {
            self.kind = std::str::from_utf8(part.kind).ok()?;
        }

        let bundle_len = self.bundle.len();
        let can_share_buffer =
            bundle_len <= MAX_SHARED_LEN || part.payload.len() >= bundle_len / SMALL_PAYLOAD_RATIO;
        // A slice keeps the whole bundle alive, so a small payload of a large bundle is copied instead.
        let payload = if can_share_buffer {
            self.bundle.slice_ref(part.payload)
        } else {
            Bytes::copy_from_slice(part.payload)
        };
        Some((self.kind, payload))
    }
}

/// One part as it is encoded.
struct RawPart<'a> {
    /// Whether the part has the kind of the previous part. If so, `kind` is empty.
    repeats_kind: bool,
    kind: &'a [u8],
    payload: &'a [u8],
}

/// Splits `bytes` into the first part and the bytes after it. Returns `None` if `bytes` is empty.
fn split_part(bytes: &[u8]) -> Result<Option<(RawPart<'_>, &[u8])>, WireError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let (header, rest) = bytes.split_first_chunk::<HEADER_LEN>().ok_or(WireError::Truncated)?;
    let [kind_len_field, payload_len @ ..] = *header;

    let repeats_kind = kind_len_field == SAME;
    let kind_len = if repeats_kind { 0 } else { usize::from(kind_len_field) };
    if kind_len > MAX_KIND {
        return Err(WireError::Name);
    }
    let (kind, rest) = rest.split_at_checked(kind_len).ok_or(WireError::Truncated)?;

    let payload_len = usize::from(u16::from_le_bytes(payload_len));
    let (payload, rest) = rest.split_at_checked(payload_len).ok_or(WireError::Truncated)?;
    Ok(Some((RawPart { repeats_kind, kind, payload }, rest)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_parts(bundler: &Bundler) -> Vec<(String, Bytes)> {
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
        assert_eq!((read_parts(&bundler), bundler.parts()), (expected.to_vec(), 5));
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
        assert_eq!(read_parts(&bundler).len(), 2);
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
