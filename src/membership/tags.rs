//! Application-defined tags and metadata of a member, and their encoding.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;

old_names!(membership::tags);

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
        Self((value != T::default()).then(|| Arc::new(value)))
    }
}

impl Deref for Sparse<Tags> {
    type Target = Tags;

    fn deref(&self) -> &Tags {
        static NONE: Tags = Tags::new();
        self.0.as_deref().unwrap_or(&NONE)
    }
}

impl Deref for Sparse<Bytes> {
    type Target = Bytes;

    fn deref(&self) -> &Bytes {
        static NONE: Bytes = Bytes::new();
        self.0.as_deref().unwrap_or(&NONE)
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
    meta.len() + tags.iter().map(|(k, v)| 4 + k.len() + v.len()).sum::<usize>()
}

/// Encoded size in bytes of the tag that carries a node's start time.
pub(crate) const START: usize = 15;

/// Tags in their compact wire encoding, sorted by key. Packed tags are compared bytewise, and are unpacked
/// only when the member is stored in the table.
///
/// The node's start time is encoded first, as a tag with an empty key. Nodes that do not support start times
/// forward it like any other tag.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PackedTags {
    start: u32,
    tags: Sparse<Bytes>,
}

impl PackedTags {
    /// Encodes tags for the wire. The encoded tags must fit into [`MAX_META`] bytes, which this function does
    /// not check.
    pub fn pack(tags: &Tags) -> Self {
        let mut bytes = Vec::new();
        for text in tags.iter().flat_map(|(k, v)| [k, v]) {
            bytes.extend_from_slice(&u16::try_from(text.len()).unwrap_or(u16::MAX).to_le_bytes());
            bytes.extend_from_slice(text.as_bytes());
        }
        Self { start: 0, tags: Bytes::from(bytes).into() }
    }

    /// Sets the node's start time, in seconds since the Unix epoch.
    pub(crate) fn with_start(self, start: u32) -> Self {
        Self { start, ..self }
    }

    /// Parses tags received from a peer. Returns `None` if the encoding is malformed, or if the keys are
    /// duplicated or unsorted.
    pub fn from_wire(bytes: &[u8]) -> Option<Self> {
        let (start, bytes) = split_start(bytes);
        let (mut rest, mut last) = (bytes, (start != 0).then_some(""));
        while !rest.is_empty() {
            let (key, after) = text(rest)?;
            let (_, after) = text(after)?;
            if last.is_some_and(|last| last >= key) {
                return None;
            }
            (rest, last) = (after, Some(key));
        }
        Some(Self { start, tags: Bytes::copy_from_slice(bytes).into() })
    }

    /// Decodes the tags into a map.
    pub fn unpack(&self) -> Tags {
        let (mut tags, mut rest) = (Tags::new(), &self.tags[..]);
        while let Some((key, after)) = text(rest) {
            let Some((value, after)) = text(after) else { break };
            tags.insert(key.to_owned(), value.to_owned());
            rest = after;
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
    pub(crate) fn start_on_wire(&self) -> Option<[u8; START]> {
        let (mut bytes, mut rest) = (*b"\0\0\x0b\0@0000000000", self.start);
        for digit in bytes[5..].iter_mut().rev() {
            *digit += (rest % 10) as u8;
            rest /= 10;
        }
        (self.start != 0).then_some(bytes)
    }
}

/// Splits encoded tags into the start time and the remaining tags. The start time is 0 if there is no start
/// time tag.
fn split_start(bytes: &[u8]) -> (u32, &[u8]) {
    // Parsed by hand for speed, because this runs for every alive message.
    let start = |bytes: &[u8; START]| {
        let digits = bytes.strip_prefix(b"\0\0\x0b\0@")?;
        let seconds = digits.iter().try_fold(0, |seconds: u64, byte| {
            let digit = byte.wrapping_sub(b'0');
            (digit < 10).then(|| seconds * 10 + u64::from(digit))
        });
        seconds.and_then(|seconds| u32::try_from(seconds).ok()).filter(|seconds| *seconds != 0)
    };
    match bytes.split_first_chunk::<START>() {
        Some((first, rest)) => start(first).map_or((0, bytes), |seconds| (seconds, rest)),
        None => (0, bytes),
    }
}

fn text(bytes: &[u8]) -> Option<(&str, &[u8])> {
    let (len, rest) = bytes.split_first_chunk::<2>()?;
    let (text, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*len)))?;
    Some((std::str::from_utf8(text).ok()?, rest))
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
