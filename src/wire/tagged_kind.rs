//! The `KIND` of a datagram or broadcast, tagged with a fingerprint of the type's fields. The `KIND` is the
//! string that identifies a message type on the wire.
//!
//! These messages have no connection on which a [schema](super::schema) could be sent first. The fingerprint
//! lets the receiver verify that the sender has the same fields. If the fingerprints differ, the receiver
//! requests the sender's schema.
//!
//! ```text
//! pay/1 \x1e 0aZ;k        the KIND, a mark, and 30 bits of a checksum in five characters
//! ```

use super::message::MAX_KIND;
use super::schema::{Schema, Shape};

/// The byte that separates a `KIND` from its fingerprint.
const MARK: u8 = 0x1e;

/// The number of characters in a fingerprint.
const DIGITS: usize = 5;

/// The number of checksum bits in each character of a fingerprint.
const BITS_PER_DIGIT: usize = 6;

/// Length of the suffix that is appended to a `KIND`, in bytes: the mark and the fingerprint.
const SUFFIX_LEN: usize = 1 + DIGITS;

/// Maximum length of a `KIND` that can be tagged, in bytes.
pub const MAX_UNTAGGED: usize = MAX_KIND - SUFFIX_LEN;

/// Appends a fingerprint of the message's shape to `kind`, and returns the result. It can be sent only if `kind` is
/// no longer than [`MAX_UNTAGGED`].
pub fn tag(kind: &str, message: &Shape) -> String {
    // The name of the type and its result do not affect how a message is read.
    let schema = Schema { name: "".into(), message: message.clone(), result: Shape::Unknown };
    let checksum = crc32fast::hash(&schema.to_bytes());

    let mut tagged = String::with_capacity(kind.len() + SUFFIX_LEN);
    tagged.push_str(kind);
    tagged.push(char::from(MARK));
    for position in 0..DIGITS {
        let digit = (checksum >> (BITS_PER_DIGIT * position)) % (1 << BITS_PER_DIGIT);
        tagged.push(char::from(b'0' + digit as u8));
    }
    tagged
}

/// Returns `kind` with its fingerprint removed. Returns `kind` unchanged if it has no fingerprint.
pub fn untag(kind: &str) -> &str {
    match kind.len().checked_sub(SUFFIX_LEN) {
        Some(mark_offset @ 1..) if kind.as_bytes()[mark_offset] == MARK => &kind[..mark_offset],
        _ => kind,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_has_fixed_bytes_and_depends_on_the_shape() {
        let tagged = tag("pay/1", &Shape::of::<u64>());
        assert_eq!(tagged, "pay/1\u{1e}GeR=2");
        assert_eq!(untag(&tagged), "pay/1");
        assert_ne!(tag("pay/1", &Shape::of::<i64>()), tagged);
    }

    #[test]
    fn tagged_kind_fits_the_limit_of_released_nodes() {
        assert_eq!(tag(&"k".repeat(MAX_UNTAGGED), &Shape::Unknown).len(), MAX_KIND);
    }

    #[test]
    fn kind_without_a_tag_is_unchanged() {
        for kind in ["", "a", "payment/1", "ééé", "aééé€", "\x1e00000"] {
            assert_eq!(untag(kind), kind);
        }
    }
}
