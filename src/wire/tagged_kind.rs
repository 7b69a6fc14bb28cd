//! The `KIND` of a datagram or broadcast, tagged with a fingerprint of the type's fields.
//!
//! These messages have no connection on which a [schema](super::schema) could be sent first. The fingerprint
//! lets the receiver verify that the sender has the same fields. If the fingerprints differ, the receiver
//! requests the sender's schema.
//!
//! ```text
//! pay/1 \x1e 0aZ;k        the KIND, a mark, and 30 bits of a checksum in five characters
//! ```
//!
//! Nodes older than [version 4](super::Wire::has_version_4) have no handler for a tagged `KIND`.

use super::message::MAX_KIND;
use super::schema::{Schema, Shape};

const MARK: u8 = 0x1e;

/// Length of the suffix that is appended to a `KIND`, in bytes. The suffix consists of a marker and the
/// fingerprint.
const TAG: usize = 6;

/// Appends a fingerprint of the message's shape to `kind`, and returns the result. Returns `None` if the
/// result would exceed the maximum length of a `KIND`.
pub fn tag(kind: &str, message: &Shape) -> Option<String> {
    if kind.len() + TAG > MAX_KIND {
        return None;
    }
    // The name of the type and its result do not affect how a message is read.
    let fields = Schema { name: "".into(), message: message.clone(), result: Shape::Unknown };
    let checksum = crc32fast::hash(&fields.to_bytes());
    let digits = (0..TAG - 1).map(|at| b'0' + (checksum >> (6 * at) & 63) as u8);
    Some(kind.chars().chain([MARK].into_iter().chain(digits).map(char::from)).collect())
}

/// Returns `kind` with its fingerprint removed. Returns `kind` unchanged if it has no fingerprint.
pub fn untag(kind: &str) -> &str {
    match kind.len().checked_sub(TAG) {
        Some(end @ 1..) if kind.as_bytes()[end] == MARK => &kind[..end],
        _ => kind,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_has_fixed_bytes_and_depends_on_the_shape() {
        let tagged = tag("pay/1", &Shape::of::<u64>()).unwrap();
        assert_eq!(tagged, "pay/1\u{1e}GeR=2");
        assert_eq!(untag(&tagged), "pay/1");
        assert_ne!(tag("pay/1", &Shape::of::<i64>()).unwrap(), tagged);
    }

    #[test]
    fn tagged_kind_fits_the_limit_of_released_nodes() {
        assert_eq!(tag(&"k".repeat(58), &Shape::Unknown).unwrap().len(), MAX_KIND);
        assert_eq!(tag(&"k".repeat(59), &Shape::Unknown), None);
    }

    #[test]
    fn kind_without_a_tag_is_unchanged() {
        for kind in ["", "a", "payment/1", "ééé", "aééé€", "\x1e00000"] {
            assert_eq!(untag(kind), kind);
        }
    }
}
