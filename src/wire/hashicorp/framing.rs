//! Labels, checksums, compression and compound messages of HashiCorp's memberlist.
//!
//! ```text
//! packet:  [244 length label]  [encryption]  [12 checksum]  [9 compressed]  message, or 7 count lengths messages
//! stream:  [244 length label]  [10 length encryption]  [9 compressed]  message
//! ```
//!
//! The numbers are the [`kind`] bytes that introduce each optional layer. A *compound* message (7) holds
//! several messages. Compound and compressed messages can be nested in each other.

use std::borrow::Cow;

use weezl::decode::Decoder;
use weezl::encode::Encoder;
use weezl::{BitOrder, LzwStatus};

use super::messages::kind;
use super::push_pull;
use crate::wire::packet::header::{CRC, LABEL};
use crate::wire::packet::packing::MAX_PARTS;
use crate::wire::{WireError, take};

/// Maximum nesting depth of compressed and compound messages. Memberlist uses two levels.
const MAX_DEPTH: usize = 8;

/// Maximum total decompressed size of one packet, in bytes.
pub const MAX_EXPANDED: usize = 256 * 1024;

/// The width of an LZW literal, in bits.
const LZW_LITERAL_BITS: u8 = 8;

/// Splits `bytes` into the label and the rest. The label is empty if there is no label header.
///
/// # Errors
/// Returns [`WireError::Label`] if the label header is malformed.
pub fn split_label(bytes: &[u8]) -> Result<(&[u8], &[u8]), WireError> {
    match bytes {
        [LABEL] | [LABEL, 0, ..] => Err(WireError::Label),
        [LABEL, len, rest @ ..] => rest.split_at_checked(usize::from(*len)).ok_or(WireError::Label),
        _ => Ok((&[], bytes)),
    }
}

/// Appends a label header, unless `label` is empty. The label must be at most 255 bytes long.
pub fn put_label(label: &[u8], out: &mut Vec<u8>) {
    if !label.is_empty() {
        out.extend_from_slice(&[LABEL, label.len() as u8]);
        out.extend_from_slice(label);
    }
}

/// Appends a checksum header for `bytes`. The caller must append `bytes` next.
pub(crate) fn put_checksum(bytes: &[u8], out: &mut Vec<u8>) {
    out.push(kind::HAS_CRC);
    out.extend_from_slice(&crc32fast::hash(bytes).to_be_bytes());
}

/// Verifies the checksum, if present, and returns the bytes that follow it.
///
/// # Errors
/// Returns [`WireError::Checksum`] on a mismatch.
pub fn checked(bytes: &[u8]) -> Result<&[u8], WireError> {
    let [kind::HAS_CRC, rest @ ..] = bytes else { return Ok(bytes) };
    let Some((checksum, rest)) = rest.split_first_chunk::<CRC>() else { return Err(WireError::Truncated) };
    if u32::from_be_bytes(*checksum) == crc32fast::hash(rest) { Ok(rest) } else { Err(WireError::Checksum) }
}

/// Appends `messages` to `out`. A single message is appended unchanged. Several messages are wrapped in a
/// compound message. Returns `None` if `messages` is empty or has more than 255 elements.
pub fn put_compound(messages: &[&[u8]], out: &mut Vec<u8>) -> Option<()> {
    if messages.is_empty() || messages.len() > MAX_PARTS {
        return None;
    }
    if let [message] = messages {
        out.extend_from_slice(message);
        return Some(());
    }

    out.extend_from_slice(&[kind::COMPOUND, messages.len() as u8]);
    for message in messages {
        let len = u16::try_from(message.len()).ok()?;
        out.extend_from_slice(&len.to_be_bytes());
    }
    for message in messages {
        out.extend_from_slice(message);
    }
    Some(())
}

/// Calls `visit` for each message in `bytes`, unpacking nested compound and compressed messages.
///
/// # Errors
/// Returns the first decoding error. Messages before the error have already been passed to `visit`.
pub fn each_message(bytes: &[u8], mut visit: impl FnMut(&[u8])) -> Result<(), WireError> {
    let mut expansion_budget = MAX_EXPANDED;
    visit_nested(bytes, MAX_DEPTH, &mut expansion_budget, &mut visit)
}

/// The recursion of [`each_message`]. `expansion_budget` is the number of bytes that the rest of the packet
/// may still decompress to.
fn visit_nested(
    bytes: &[u8],
    levels_left: usize,
    expansion_budget: &mut usize,
    visit: &mut dyn FnMut(&[u8]),
) -> Result<(), WireError> {
    let (&kind, rest) = bytes.split_first().ok_or(WireError::Empty)?;
    if !matches!(kind, kind::COMPOUND | kind::COMPRESS) {
        visit(bytes);
        return Ok(());
    }
    let levels_left = levels_left.checked_sub(1).ok_or(WireError::Claim)?;

    if kind == kind::COMPRESS {
        let decompressed = expanded(bytes, *expansion_budget)?;
        *expansion_budget -= decompressed.len();
        return visit_nested(&decompressed, levels_left, expansion_budget, visit);
    }

    // A compound message has a count, a two-byte length for each message, and then the messages.
    let (&count, rest) = rest.split_first().ok_or(WireError::Truncated)?;
    let (lengths, mut messages) =
        rest.split_at_checked(2 * usize::from(count)).ok_or(WireError::Truncated)?;
    let (lengths, _) = lengths.as_chunks::<2>();
    for length in lengths {
        let len = usize::from(u16::from_be_bytes(*length));
        let message = take(&mut messages, len)?;
        visit_nested(message, levels_left, expansion_budget, visit)?;
    }
    Ok(())
}

/// Decompresses a compressed message to at most `max_size` bytes. Returns any other message unchanged.
///
/// # Errors
/// Returns [`WireError::Compressed`] if the data is invalid or too large, or another [`WireError`] if the
/// message is malformed.
pub fn expanded(message: &[u8], max_size: usize) -> Result<Cow<'_, [u8]>, WireError> {
    let [kind::COMPRESS, rest @ ..] = message else { return Ok(Cow::Borrowed(message)) };
    let lzw = push_pull::read_compressed(rest)?;
    decompress(lzw, max_size).map(Cow::Owned)
}

/// Compresses `message` and appends the result to `out`. Returns whether the compressed form is shorter than
/// `message`.
pub fn put_compressed(message: &[u8], out: &mut Vec<u8>) -> bool {
    let mut encoder = Encoder::new(BitOrder::Lsb, LZW_LITERAL_BITS);
    let Ok(lzw) = encoder.encode(message) else { return false };

    let start = out.len();
    push_pull::put_compressed(&lzw, out);
    let compressed_len = out.len() - start;
    compressed_len < message.len()
}

/// Decompresses LZW data to at most `max_size` bytes.
///
/// # Errors
/// Returns [`WireError::Compressed`] if the data is invalid or too large.
fn decompress(mut lzw: &[u8], max_size: usize) -> Result<Vec<u8>, WireError> {
    let mut decoder = Decoder::new(BitOrder::Lsb, LZW_LITERAL_BITS);
    let mut chunk = [0; 4096];
    let mut out = Vec::new();

    loop {
        let result = decoder.decode_bytes(lzw, &mut chunk);
        lzw = &lzw[result.consumed_in..];
        let decoded = &chunk[..result.consumed_out];
        if out.len() + decoded.len() > max_size {
            return Err(WireError::Compressed);
        }
        out.extend_from_slice(decoded);

        match result.status {
            Ok(LzwStatus::Ok) => {}
            Ok(LzwStatus::Done) => return Ok(out),
            // The end code is missing, or the data is invalid.
            Ok(LzwStatus::NoProgress) | Err(_) => return Err(WireError::Compressed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the messages that `each_message` visits, and its result.
    fn messages(bytes: &[u8]) -> (Vec<Vec<u8>>, Result<(), WireError>) {
        let mut visited = Vec::new();
        let result = each_message(bytes, |message| visited.push(message.to_vec()));
        (visited, result)
    }

    #[test]
    fn nested_compound_and_compressed_messages_are_unpacked() {
        let (mut compound, mut outer, mut packed) = (Vec::new(), Vec::new(), Vec::new());
        put_compound(&[b"\x08one", b"\x08", b"\x08three"], &mut compound).unwrap();
        assert!(!put_compressed(&compound, &mut packed), "too short to compress");
        put_compound(&[&packed, b"\x08last"], &mut outer).unwrap();
        let all = [&b"\x08one"[..], b"\x08", b"\x08three", b"\x08last"].map(<[u8]>::to_vec);
        assert_eq!(messages(&outer), (all.to_vec(), Ok(())));
        // Complete messages are returned before the error.
        assert_eq!(messages(&outer[..outer.len() - 1]), (all[..3].to_vec(), Err(WireError::Truncated)));
        assert_eq!(messages(b"\x08"), (vec![vec![8]], Ok(())));
        assert_eq!(messages(b""), (vec![], Err(WireError::Empty)));
        assert!(
            put_compound(&[], &mut outer).is_none() && put_compound(&[&b"x"[..]; 256], &mut outer).is_none()
        );
    }

    #[test]
    fn messages_that_expand_or_nest_too_much_are_refused() {
        let mut bomb = Vec::new();
        assert!(put_compressed(&vec![8; MAX_EXPANDED + 1], &mut bomb));
        assert_eq!(messages(&bomb), (vec![], Err(WireError::Compressed)));
        let (mut half, mut both) = (Vec::new(), Vec::new());
        assert!(put_compressed(&vec![8; MAX_EXPANDED / 2 + 1], &mut half));
        put_compound(&[&half, &half], &mut both).unwrap();
        assert_eq!(messages(&both).1, Err(WireError::Compressed), "the total exceeds the limit");
        let mut deep = vec![kind::USER];
        for _ in 0..=MAX_DEPTH {
            deep = [&[kind::COMPOUND, 1], &(deep.len() as u16).to_be_bytes()[..], &deep].concat();
        }
        assert_eq!(messages(&deep).1, Err(WireError::Claim));
    }

    #[test]
    fn labels_and_checksums_are_stripped_and_validated() {
        let mut out = Vec::new();
        put_label(b"town", &mut out);
        put_checksum(b"\x08hi", &mut out);
        out.extend_from_slice(b"\x08hi");
        let (label, rest) = split_label(&out).unwrap();
        assert_eq!((label, checked(rest)), (&b"town"[..], Ok(&b"\x08hi"[..])));
        assert_eq!(checked(&rest[..rest.len() - 1]), Err(WireError::Checksum));
        assert_eq!(checked(&rest[..3]), Err(WireError::Truncated));
        assert_eq!(split_label(b"\x08hi"), Ok((&b""[..], &b"\x08hi"[..])));
        for broken in [&[LABEL][..], &[LABEL, 0, 1], &[LABEL, 3, 1, 2]] {
            assert_eq!(split_label(broken), Err(WireError::Label));
        }
    }

    #[test]
    fn broken_compression_ends_in_an_error() {
        let (mut packed, text) = (Vec::new(), b"\x08all the same all the same".repeat(40));
        assert!(put_compressed(&text, &mut packed));
        for cut in 0..packed.len() {
            assert!(messages(&packed[..cut]).1.is_err(), "{cut}");
        }
        for at in 0..packed.len() {
            let mut changed = packed.clone();
            changed[at] ^= 0x55;
            let _ = messages(&changed);
        }
    }
}
