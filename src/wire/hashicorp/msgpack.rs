//! MessagePack as written by Go's memberlist.
//!
//! Map keys are in alphabetical order. Strings and byte arrays both use the old raw type, which has no 8-bit
//! length form. The decoder also accepts the newer types. It does not copy or recurse, and it does not trust
//! a declared length until that many bytes have arrived.
//!
//! The `put_` functions append to `out`. The `read_` functions consume their value from the start of `rest`.

use rmp::decode::{NumValueReadError, RmpRead, read_int};
use rmp::{Marker, encode};

use crate::wire::{WireError, take};

/// Appends a map header.
pub(super) fn put_map(len: u32, out: &mut Vec<u8>) {
    // Writing to a `Vec` cannot fail.
    let _ = encode::write_map_len(out, len);
}

/// Appends a string or byte array. `None` is encoded as nil, which differs from an empty value.
pub(super) fn put_raw(bytes: Option<&[u8]>, out: &mut Vec<u8>) {
    let Some(bytes) = bytes else {
        out.push(Marker::Null.to_u8());
        return;
    };

    match bytes.len() {
        len @ 0..32 => out.push(Marker::FixStr(len as u8).to_u8()),
        len @ 32..0x1_0000 => {
            out.push(Marker::Str16.to_u8());
            out.extend_from_slice(&(len as u16).to_be_bytes());
        }
        len => {
            out.push(Marker::Str32.to_u8());
            out.extend_from_slice(&(len as u32).to_be_bytes());
        }
    }
    out.extend_from_slice(bytes);
}

/// Appends an integer whose Go type is unsigned.
pub(super) fn put_unsigned(number: u32, out: &mut Vec<u8>) {
    let _ = encode::write_uint(out, number.into());
}

/// Appends an integer whose Go type is signed. For values of 128 and above, signed and unsigned integers use
/// different MessagePack markers.
pub(super) fn put_signed(number: u32, out: &mut Vec<u8>) {
    match number {
        0..0x80 => out.push(number as u8),
        0x80..0x8000 => {
            out.push(Marker::I16.to_u8());
            out.extend_from_slice(&(number as i16).to_be_bytes());
        }
        0x8000..0x8000_0000 => {
            out.push(Marker::I32.to_u8());
            out.extend_from_slice(&number.to_be_bytes());
        }
        _ => {
            out.push(Marker::I64.to_u8());
            out.extend_from_slice(&u64::from(number).to_be_bytes());
        }
    }
}

pub(super) fn put_bool(value: bool, out: &mut Vec<u8>) {
    let _ = encode::write_bool(out, value);
}

fn read_marker(rest: &mut &[u8]) -> Result<Marker, WireError> {
    rest.read_u8().map(Marker::from_u8).map_err(|_| WireError::Truncated)
}

/// Reads a big-endian length of `N` bytes.
fn read_length<const N: usize>(rest: &mut &[u8]) -> Result<usize, WireError> {
    let bytes = take(rest, N)?;
    Ok(bytes.iter().fold(0, |len, byte| len << 8 | usize::from(*byte)))
}

/// Reads a map header and returns the number of entries. Nil is read as an empty map.
pub(super) fn read_map_len(rest: &mut &[u8]) -> Result<usize, WireError> {
    match read_marker(rest)? {
        Marker::Null => Ok(0),
        Marker::FixMap(len) => Ok(len.into()),
        Marker::Map16 => read_length::<2>(rest),
        Marker::Map32 => read_length::<4>(rest),
        _ => Err(WireError::Malformed),
    }
}

/// Reads any string or binary type. Nil is read as `None`.
pub(super) fn read_raw<'a>(rest: &mut &'a [u8]) -> Result<Option<&'a [u8]>, WireError> {
    let len = match read_marker(rest)? {
        Marker::Null => return Ok(None),
        Marker::FixStr(len) => len.into(),
        Marker::Str8 | Marker::Bin8 => read_length::<1>(rest)?,
        Marker::Str16 | Marker::Bin16 => read_length::<2>(rest)?,
        Marker::Str32 | Marker::Bin32 => read_length::<4>(rest)?,
        _ => return Err(WireError::Malformed),
    };
    take(rest, len).map(Some)
}

/// Reads a UTF-8 string. Nil is read as an empty string.
pub(super) fn read_text<'a>(rest: &mut &'a [u8]) -> Result<&'a str, WireError> {
    let bytes = read_raw(rest)?.unwrap_or_default();
    std::str::from_utf8(bytes).map_err(|_| WireError::Name)
}

/// Reads an integer of any width. Nil is read as 0.
pub(super) fn read_number<T: TryFrom<u64>>(rest: &mut &[u8]) -> Result<T, WireError> {
    if rest.first() == Some(&Marker::Null.to_u8()) {
        *rest = &rest[1..];
        return T::try_from(0).map_err(|_| WireError::Malformed);
    }

    let number: u64 = read_int(rest).map_err(|error| match error {
        NumValueReadError::InvalidMarkerRead(_) | NumValueReadError::InvalidDataRead(_) => {
            WireError::Truncated
        }
        _ => WireError::Malformed,
    })?;
    T::try_from(number).map_err(|_| WireError::Malformed)
}

/// Reads a boolean. Nil is read as `false`.
pub(super) fn read_bool(rest: &mut &[u8]) -> Result<bool, WireError> {
    match read_marker(rest)? {
        Marker::True => Ok(true),
        Marker::False | Marker::Null => Ok(false),
        _ => Err(WireError::Malformed),
    }
}

/// The content that follows the header of a MessagePack value.
enum Content {
    /// This number of payload bytes.
    Bytes(usize),
    /// This number of nested values. Each map entry counts as two values.
    Values(usize),
}

/// Reads the header of a MessagePack value, which is a type marker and possibly a length.
fn read_value_header(rest: &mut &[u8]) -> Result<Content, WireError> {
    use Content::{Bytes, Values};

    let content = match read_marker(rest)? {
        Marker::FixPos(_) | Marker::FixNeg(_) | Marker::Null | Marker::True | Marker::False => Bytes(0),
        Marker::U8 | Marker::I8 => Bytes(1),
        Marker::U16 | Marker::I16 => Bytes(2),
        Marker::U32 | Marker::I32 | Marker::F32 => Bytes(4),
        Marker::U64 | Marker::I64 | Marker::F64 => Bytes(8),
        Marker::FixStr(len) => Bytes(len.into()),
        Marker::Str8 | Marker::Bin8 => Bytes(read_length::<1>(rest)?),
        Marker::Str16 | Marker::Bin16 => Bytes(read_length::<2>(rest)?),
        Marker::Str32 | Marker::Bin32 => Bytes(read_length::<4>(rest)?),
        Marker::FixArray(len) => Values(len.into()),
        Marker::Array16 => Values(read_length::<2>(rest)?),
        Marker::Array32 => Values(read_length::<4>(rest)?),
        Marker::FixMap(len) => Values(2 * usize::from(len)),
        Marker::Map16 => Values(2 * read_length::<2>(rest)?),
        Marker::Map32 => Values(read_length::<4>(rest)?.saturating_mul(2)),
        // Extensions have an extra type byte.
        Marker::FixExt1 => Bytes(2),
        Marker::FixExt2 => Bytes(3),
        Marker::FixExt4 => Bytes(5),
        Marker::FixExt8 => Bytes(9),
        Marker::FixExt16 => Bytes(17),
        Marker::Ext8 => Bytes(1 + read_length::<1>(rest)?),
        Marker::Ext16 => Bytes(1 + read_length::<2>(rest)?),
        Marker::Ext32 => Bytes(read_length::<4>(rest)?.saturating_add(1)),
        Marker::Reserved => return Err(WireError::Malformed),
    };
    Ok(content)
}

/// An incremental scanner that finds where MessagePack values end. It can run while the input is still
/// arriving, and scans each byte only once.
#[derive(Debug, Default)]
pub(super) struct Scanner {
    /// The byte offset in the input up to which values have been scanned.
    pub(super) offset: usize,
    /// The number of values left to scan.
    pub(super) remaining_values: u64,
}

impl Scanner {
    /// Continues scanning `bytes`, which must start with the bytes passed to the previous call. Returns the
    /// minimum number of bytes still needed, or 0 if all values are complete.
    ///
    /// # Errors
    /// Returns [`WireError::Malformed`] for an invalid MessagePack type marker.
    pub(super) fn advance(&mut self, bytes: &[u8]) -> Result<usize, WireError> {
        // Each value consumes at least one byte, so the loop is bounded by the input regardless of the
        // declared lengths.
        while self.remaining_values > 0 {
            let mut rest = &bytes[self.offset..];
            let content = match read_value_header(&mut rest) {
                Ok(content) => content,
                // The header is incomplete, so at least one more byte is needed.
                Err(WireError::Truncated) => return Ok(1),
                Err(error) => return Err(error),
            };

            let header_end = bytes.len() - rest.len();
            match content {
                Content::Bytes(len) if len > rest.len() => return Ok(len - rest.len()),
                Content::Bytes(len) => self.offset = header_end + len,
                Content::Values(count) => {
                    self.offset = header_end;
                    self.remaining_values += count as u64;
                }
            }
            self.remaining_values -= 1;
        }
        Ok(0)
    }
}

/// Skips one value, including all nested values.
pub(super) fn skip_value(rest: &mut &[u8]) -> Result<(), WireError> {
    let mut scanner = Scanner { offset: 0, remaining_values: 1 };
    let missing = scanner.advance(rest)?;
    if missing > 0 {
        return Err(WireError::Truncated);
    }
    *rest = &rest[scanner.offset..];
    Ok(())
}

/// Stores a decoded value in `field`. Intended for use in the callback of [`read_fields`]. On success,
/// returns `true`, which indicates that the current map key was recognized.
pub(super) fn store<T>(field: &mut T, value: Result<T, WireError>) -> Result<bool, WireError> {
    *field = value?;
    Ok(true)
}

/// Reads a MessagePack map, calling the callback `read_field` for each key.
///
/// If the callback recognizes the key, it must read the value and return `true`. Otherwise this function
/// skips the value. If a key occurs more than once, the last value wins.
pub(super) fn read_fields<'a>(
    rest: &mut &'a [u8],
    mut read_field: impl FnMut(&[u8], &mut &'a [u8]) -> Result<bool, WireError>,
) -> Result<(), WireError> {
    let entry_count = read_map_len(rest)?;
    for _ in 0..entry_count {
        let key = read_raw(rest)?.unwrap_or_default();
        let is_recognized = read_field(key, rest)?;
        if !is_recognized {
            skip_value(rest)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;

    fn written(put: impl FnOnce(&mut Vec<u8>)) -> String {
        let mut out = Vec::new();
        put(&mut out);
        HEXLOWER.encode(&out)
    }

    #[test]
    fn numbers_take_the_markers_that_go_gives_them() {
        let unsigned = [0, 127, 128, 255, 256, 65_535, 65_536, u32::MAX];
        let expected = ["00", "7f", "cc80", "ccff", "cd0100", "cdffff", "ce00010000", "ceffffffff"];
        assert_eq!(unsigned.map(|number| written(|out| put_unsigned(number, out))), expected);
        let signed = [0, 127, 128, 300, 32_767, 32_768, u32::MAX];
        let expected = ["00", "7f", "d10080", "d1012c", "d17fff", "d200008000", "d300000000ffffffff"];
        assert_eq!(signed.map(|number| written(|out| put_signed(number, out))), expected);
        for number in unsigned.into_iter().chain(signed) {
            for put in [put_unsigned, put_signed] {
                let mut out = Vec::new();
                put(number, &mut out);
                assert_eq!(
                    (read_number::<u32>(&mut &out[..]), skip_value(&mut &out[..])),
                    (Ok(number), Ok(()))
                );
            }
        }
    }

    #[test]
    fn texts_and_bytes_are_the_old_raw_type() {
        for (len, head) in [(0, "a0"), (31, "bf"), (32, "da0020"), (255, "da00ff"), (65_536, "db00010000")] {
            let (bytes, mut out) = (vec![b'x'; len], Vec::new());
            put_raw(Some(&bytes), &mut out);
            assert!(written(|hex| hex.extend_from_slice(&out)).starts_with(head), "{len}");
            assert_eq!(read_raw(&mut &out[..]), Ok(Some(&bytes[..])));
        }
        assert_eq!(written(|out| put_raw(None, out)), "c0");
        // The formats that newer libraries write.
        for head in [&[0xd9, 2][..], &[0xc4, 2], &[0xc5, 0, 2], &[0xc6, 0, 0, 0, 2]] {
            assert_eq!(read_text(&mut &[head, b"hi"].concat()[..]), Ok("hi"));
        }
    }

    #[test]
    fn nil_reads_as_zero_false_and_empty() {
        let nothing = &[0xc0][..];
        assert_eq!((read_number::<u16>(&mut &*nothing), read_bool(&mut &*nothing)), (Ok(0), Ok(false)));
        assert_eq!(
            (read_text(&mut &*nothing), read_map_len(&mut &*nothing), read_raw(&mut &*nothing)),
            (Ok(""), Ok(0), Ok(None))
        );
    }

    #[test]
    fn numbers_that_do_not_fit_and_values_of_another_type_are_malformed() {
        assert_eq!(read_number::<u16>(&mut &[0xce, 0, 1, 0, 0][..]), Err(WireError::Malformed));
        assert_eq!(read_number::<u32>(&mut &[0xff][..]), Err(WireError::Malformed), "-1");
        assert_eq!(read_number::<u32>(&mut &[0xa1, b'1'][..]), Err(WireError::Malformed));
        assert_eq!(
            (read_bool(&mut &[1][..]), read_map_len(&mut &[0x91, 1][..])),
            (Err(WireError::Malformed), Err(WireError::Malformed))
        );
        assert_eq!(read_raw(&mut &[7][..]), Err(WireError::Malformed));
    }

    #[test]
    fn value_is_skipped_without_recursion_or_trust_in_its_length() {
        let mut deep = vec![0x91; 1_000_000];
        deep.push(0xc0);
        let mut rest = &deep[..];
        assert_eq!((skip_value(&mut rest), rest.len()), (Ok(()), 0));
        for claim in
            [&[0xdd, 255, 255, 255, 255][..], &[0xdf, 255, 255, 255, 255], &[0xdb, 255, 255, 255, 255]]
        {
            assert_eq!(skip_value(&mut &[claim, &[0; 100]].concat()[..]), Err(WireError::Truncated));
        }
        assert_eq!(skip_value(&mut &[0xc1][..]), Err(WireError::Malformed));
    }

    #[test]
    fn unknown_keys_are_skipped_and_last_duplicate_wins() {
        // {"a": 1, "new": [{"x": 1.5}], "a": 2}
        let bytes = b"\x83\xa1a\x01\xa3new\x91\x81\xa1x\xca\x3f\xc0\x00\x00\xa1a\x02";
        let (mut a, mut rest) = (0_u32, &bytes[..]);
        let read = read_fields(&mut rest, |key, rest| {
            let known = key == b"a";
            if known {
                a = read_number(rest)?;
            }
            Ok(known)
        });
        assert_eq!((read, a, rest.len()), (Ok(()), 2, 0));
    }

    #[test]
    fn value_of_every_type_is_skipped_up_to_its_end() {
        let numbers = "01 ff c0 c2 c3 cc01 d001 cd0001 d10001 ce00000001 d200000001 ca00000001 \
        cf0000000000000001 d30000000000000001 cb0000000000000001";
        let texts = "a26869 d9026869 da00026869 db000000026869 c4026869 c500026869 c6000000026869";
        let collections = "920191c0 dc00020102 dd000000020102 8101a161 de00010102 df000000010102";
        let extensions = "d40701 d5070102 d60701020304 d7070102030405060708 \
        d8070102030405060708090a0b0c0d0e0f10 c702070102 c80002070102 c900000002070102";

        for value in [numbers, texts, collections, extensions].into_iter().flat_map(str::split_whitespace) {
            let bytes = HEXLOWER.decode(format!("{value}2a").as_bytes()).unwrap();
            let mut rest = &bytes[..];
            assert_eq!((skip_value(&mut rest), rest), (Ok(()), &[0x2a][..]), "{value}");
            assert_eq!(skip_value(&mut &bytes[..bytes.len() - 2]), Err(WireError::Truncated), "{value}");
        }
        assert_eq!(skip_value(&mut &[0xc1][..]), Err(WireError::Malformed));
    }

    #[test]
    fn map_may_have_a_header_of_any_width() {
        for header in [&[0x82][..], &[0xde, 0, 2], &[0xdf, 0, 0, 0, 2]] {
            assert_eq!(read_map_len(&mut &header[..]), Ok(2));
        }
    }
}
