//! Application-defined tags and metadata of a member, and their encoding.
//!
//! Encoded tags are a sequence of strings, alternately a key and its value. Each string is preceded by its
//! length in bytes, as a little-endian `u16`.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;

/// Maximum combined size of a member's encoded metadata and tags, in bytes.
pub const MAX_META: usize = 512;

/// A member's tags, as a map of short string keys and values.
pub type Tags = BTreeMap<String, String>;

/// A compact wrapper for a value that is usually empty.
///
/// An empty value occupies only 8 bytes and does not allocate. `Sparse<Tags>` and `Sparse<Bytes>` dereference
/// to the wrapped type.
///
/// ```
/// use memberlist_protocol::membership::member::{Sparse, Tags};
///
/// let tags = Sparse::from(Tags::from([("role".into(), "cache".into())]));
/// assert_eq!(tags.get("role").map(String::as_str), Some("cache"));
/// assert!(Sparse::<Tags>::default().is_empty());
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Sparse<T>(Option<Arc<T>>);

impl<T> Default for Sparse<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Default + PartialEq> From<T> for Sparse<T> {
    fn from(value: T) -> Self {
        if value == T::default() { Self(None) } else { Self(Some(Arc::new(value))) }
    }
}

impl Deref for Sparse<Tags> {
    type Target = Tags;

    fn deref(&self) -> &Tags {
        static EMPTY: Tags = Tags::new();
        let Self(tags) = self;
        tags.as_deref().unwrap_or(&EMPTY)
    }
}

impl Deref for Sparse<Bytes> {
    type Target = Bytes;

    fn deref(&self) -> &Bytes {
        static EMPTY: Bytes = Bytes::new();
        let Self(bytes) = self;
        bytes.as_deref().unwrap_or(&EMPTY)
    }
}

impl PartialEq<Tags> for Sparse<Tags> {
    fn eq(&self, other: &Tags) -> bool {
        **self == *other
    }
}

impl<T: ?Sized> PartialEq<T> for Sparse<Bytes>
where
    Bytes: PartialEq<T>,
{
    fn eq(&self, other: &T) -> bool {
        **self == *other
    }
}

impl<T> fmt::Debug for Sparse<T>
where
    Self: Deref<Target: fmt::Debug>,
{
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}

/// Returns the encoded size of metadata and tags, in bytes. Each tag has 4 bytes of overhead for its length
/// fields.
pub fn meta_len(meta: &[u8], tags: &Tags) -> usize {
    let tags_len: usize =
        tags.iter().map(|(key, value)| 2 * LENGTH_FIELD_LEN + key.len() + value.len()).sum();
    meta.len() + tags_len
}

/// Size in bytes of the length that precedes each key and each value.
const LENGTH_FIELD_LEN: usize = 2;

/// The beginning of the tag that carries a node's start time: a key length of 0, a value length of 11, and the
/// value's first character. Ten decimal digits follow.
const START_TAG_PREFIX: &[u8; 5] = b"\0\0\x0b\0@";

/// Encoded size in bytes of the tag that carries a node's start time.
pub(crate) const START_TAG_LEN: usize = 15;

/// Tags in their compact wire encoding, sorted by key. Packed tags are compared bytewise, and are unpacked
/// only when the member is stored in the table.
///
/// The node's start time is encoded first, as a tag with an empty key. Nodes that do not support start times
/// forward it like any other tag.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PackedTags {
    /// The start time in seconds since the Unix epoch, or 0 if unknown.
    start: u32,
    /// The encoded tags, without the start time.
    tags: Sparse<Bytes>,
}

impl PackedTags {
    /// Encodes tags for the wire. The encoded tags must fit into [`MAX_META`] bytes, which this function does
    /// not check.
    pub fn pack(tags: &Tags) -> Self {
        let mut bytes = Vec::new();
        for (key, value) in tags {
            write_string(&mut bytes, key);
            write_string(&mut bytes, value);
        }
        Self { start: 0, tags: Bytes::from(bytes).into() }
    }

    /// Sets the node's start time, in seconds since the Unix epoch.
    pub(crate) fn with_start(self, start: u32) -> Self {
        Self { start, ..self }
    }

    /// Parses tags received from a peer. Returns `None` if the encoding is malformed, or if the keys are
    /// duplicated or unsorted.
    pub(crate) fn from_wire(bytes: &[u8]) -> Option<Self> {
        let (start, encoded_tags) = split_start(bytes);

        // The start time has taken the empty key, so no other tag may have it.
        let mut previous_key = if start == 0 { None } else { Some("") };
        let mut remaining = encoded_tags;
        while !remaining.is_empty() {
            let (key, after_key) = split_string(remaining)?;
            let (_value, after_value) = split_string(after_key)?;
            if previous_key.is_some_and(|previous_key| previous_key >= key) {
                return None;
            }
            previous_key = Some(key);
            remaining = after_value;
        }

        Some(Self { start, tags: Bytes::copy_from_slice(encoded_tags).into() })
    }

    /// Decodes the tags into a map.
    pub fn unpack(&self) -> Tags {
        let mut tags = Tags::new();
        let mut remaining = self.as_bytes();
        while let Some((key, after_key)) = split_string(remaining)
            && let Some((value, after_value)) = split_string(after_key)
        {
            tags.insert(key.to_owned(), value.to_owned());
            remaining = after_value;
        }
        tags
    }

    /// Returns the encoded tags, excluding the start time.
    pub fn as_bytes(&self) -> &[u8] {
        &self.tags
    }

    /// Returns the node's start time in seconds since the Unix epoch, or 0 if unknown.
    pub(crate) fn start(&self) -> u32 {
        self.start
    }

    /// Encodes the start time as a tag with an empty key. The value is `@` followed by ten decimal digits.
    pub(crate) fn start_on_wire(&self) -> Option<[u8; START_TAG_LEN]> {
        if self.start == 0 {
            return None;
        }

        let mut tag = [0; START_TAG_LEN];
        let (prefix, digits) = tag.split_at_mut(START_TAG_PREFIX.len());
        prefix.copy_from_slice(START_TAG_PREFIX);

        let mut remaining = self.start;
        for digit in digits.iter_mut().rev() {
            *digit = b'0' + (remaining % 10) as u8;
            remaining /= 10;
        }
        Some(tag)
    }
}

/// Splits encoded tags into the start time and the remaining tags. The start time is 0 if there is no start
/// time tag.
fn split_start(bytes: &[u8]) -> (u32, &[u8]) {
    if let Some((first_tag, other_tags)) = bytes.split_first_chunk::<START_TAG_LEN>()
        && let Some(start) = parse_start_tag(first_tag)
    {
        return (start, other_tags);
    }
    (0, bytes)
}

/// Returns the start time in `tag`, or `None` if these bytes are not a valid start time tag.
fn parse_start_tag(tag: &[u8; START_TAG_LEN]) -> Option<u32> {
    let digits = tag.strip_prefix(START_TAG_PREFIX)?;

    // Parsed by hand for speed, because this runs for every alive message.
    let mut seconds: u64 = 0;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        seconds = seconds * 10 + u64::from(digit - b'0');
    }
    u32::try_from(seconds).ok().filter(|seconds| *seconds != 0)
}

fn write_string(bytes: &mut Vec<u8>, string: &str) {
    let len = u16::try_from(string.len()).unwrap_or(u16::MAX);
    bytes.extend_from_slice(&len.to_le_bytes());
    bytes.extend_from_slice(string.as_bytes());
}

/// Decodes the string at the beginning of `bytes`, and returns it with the bytes that follow.
fn split_string(bytes: &[u8]) -> Option<(&str, &[u8])> {
    let (length_field, after_length) = bytes.split_first_chunk::<LENGTH_FIELD_LEN>()?;
    let len = usize::from(u16::from_le_bytes(*length_field));
    let (content, remaining) = after_length.split_at_checked(len)?;
    let string = std::str::from_utf8(content).ok()?;
    Some((string, remaining))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rare_value_reads_as_the_value_or_its_default() {
        let (none, some) = (Sparse::from(Bytes::new()), Sparse::from(Bytes::from_static(b"meta")));
        assert_eq!((none.len(), &some[..], some == "meta"), (0, &b"meta"[..], true));
        assert_eq!(none, Sparse::default(), "an empty value equals the default");
        assert_eq!(format!("{none:?} {some:?}"), "b\"\" b\"meta\"");
    }

    #[test]
    fn metadata_and_tags_share_512_bytes() {
        let tags = Tags::from([("k".repeat(10), "v".repeat(20))]);
        assert_eq!(meta_len(&[0; 478], &tags), 512);
        assert_eq!(meta_len(&[0; 478], &tags), MAX_META);
        assert_eq!(PackedTags::pack(&tags).as_bytes().len(), meta_len(&[], &tags));
    }

    #[test]
    fn packed_tags_must_be_complete_and_sorted() {
        let tags = Tags::from([("a".into(), "1".into()), ("b".into(), String::new())]);
        let packed = PackedTags::pack(&tags);
        assert_eq!(PackedTags::from_wire(packed.as_bytes()), Some(packed.clone()));
        assert_eq!(packed.unpack(), tags);
        let bytes = packed.as_bytes();
        for cut in [1, 3, 4, bytes.len() - 1] {
            assert_eq!(PackedTags::from_wire(&bytes[..cut]), None, "{cut}");
        }
        let doubled = [bytes, bytes].concat();
        assert_eq!(PackedTags::from_wire(&doubled), None);
        assert_eq!(PackedTags::from_wire(&[1, 0, 0xff, 0, 0]), None, "invalid UTF-8");
    }
}
