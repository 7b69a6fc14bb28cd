//! Reads the small text files that people write, such as key files and settings.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use zeroize::Zeroizing;

/// The limit matters if the path points to a device or to a large unrelated file.
const MAX_BYTES: usize = 4 << 20;

/// Enough for a key or a token, so that the buffer does not move and leave a copy behind.
const INITIAL_CAPACITY: usize = 4096;

/// Reads a file in UTF-8, or in the UTF-16 that Windows PowerShell writes. A byte order mark is removed.
///
/// # Errors
/// Fails if the file is unreadable, too large, or in another encoding. The error never quotes the file.
pub fn read_text_file(path: &Path) -> io::Result<Zeroizing<String>> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(INITIAL_CAPACITY));
    // Read one extra byte to detect an oversized file.
    File::open(path)?.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;

    let text = decode(&bytes).map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))?;
    Ok(Zeroizing::new(text))
}

fn decode(bytes: &[u8]) -> Result<String, String> {
    if bytes.len() > MAX_BYTES {
        return Err(format!("the file is larger than {} MiB", MAX_BYTES >> 20));
    }
    decode_text(bytes)
}

/// Decodes the contents of a file like [`read_text_file`], without a size limit.
///
/// # Errors
/// Fails if the encoding is invalid or unsupported. The error never quotes the file.
pub fn decode_text(bytes: &[u8]) -> Result<String, String> {
    match bytes {
        // A byte order mark identifies the encoding. The mark of UTF-32LE begins with that of UTF-16LE.
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
            Err("the file is in UTF-32; save it as UTF-8".into())
        }
        [0xff, 0xfe, content @ ..] => decode_utf16(content, u16::from_le_bytes),
        [0xfe, 0xff, content @ ..] => decode_utf16(content, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, content @ ..] => decode_utf8(content),

        // Without a mark, UTF-16 is recognized if it begins with two ASCII characters.
        [1..=0x7f, 0, 1..=0x7f, 0, ..] => decode_utf16(bytes, u16::from_le_bytes),
        [0, 1..=0x7f, 0, 1..=0x7f, ..] => decode_utf16(bytes, u16::from_be_bytes),
        _ => decode_utf8(bytes),
    }
}

fn decode_utf8(bytes: &[u8]) -> Result<String, String> {
    match str::from_utf8(bytes) {
        Ok(text) => Ok(text.to_owned()),
        Err(error) => {
            let valid_prefix = &bytes[..error.valid_up_to()];
            let line = valid_prefix.split(|&byte| byte == b'\n').count();
            Err(format!("line {line} is not valid UTF-8; save the file as UTF-8"))
        }
    }
}

fn decode_utf16(bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (byte_pairs, remainder) = bytes.as_chunks();
    let code_units: Vec<u16> = byte_pairs.iter().copied().map(to_code_unit).collect();
    let code_units = Zeroizing::new(code_units);

    match String::from_utf16(&code_units) {
        Ok(text) if remainder.is_empty() => Ok(text),
        _ => Err("the file begins as UTF-16, but is not valid UTF-16; save it as UTF-8".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf8_and_utf16_are_read_with_and_without_a_byte_order_mark() {
        let text = "name = \"größe\"\r\n";
        for saved in [text.to_owned(), format!("\u{feff}{text}")] {
            let utf16 = |order: fn(u16) -> [u8; 2]| saved.encode_utf16().flat_map(order).collect::<Vec<_>>();
            for bytes in [saved.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                assert_eq!(decode(&bytes).as_deref(), Ok(text));
            }
        }
    }

    #[test]
    fn errors_name_the_encoding_or_the_size() {
        for (bytes, cause) in [
            (&b"a\nb = \xe4"[..], "line 2 is not valid UTF-8"),
            (b"\xff\xfea\0b", "not valid UTF-16"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
            (&vec![b' '; MAX_BYTES + 1], "larger than 4 MiB"),
        ] {
            assert!(decode(bytes).unwrap_err().contains(cause), "{cause}");
        }
    }
}
