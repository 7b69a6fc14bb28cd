//! A JSON writer that returns an error instead of producing output that cannot be read back. By default,
//! serde_json writes `null` for a NaN or infinite float. It also writes values that are nested too deeply for
//! its own parser.

use std::io::{self, Write};

use memberlist_protocol::wire::native::Checked;
use serde::Serialize;
use serde_json::ser::Formatter;

/// Maximum nesting of arrays and objects that serde_json parses.
const MAX_DEPTH: usize = 127;

/// The initial capacity for a text, in bytes. The buffer is temporary, and growing it costs far more than allocating it.
/// glibc serves up to this size from a cache in each thread.
const INITIAL_CAPACITY: usize = 1024;

pub(super) fn to_vec<T: Serialize>(value: &T) -> serde_json::Result<Vec<u8>> {
    let mut text = Vec::with_capacity(INITIAL_CAPACITY);
    let mut serializer = serde_json::Serializer::with_formatter(&mut text, DepthLimit { depth: 0 });
    Checked::<_, true>::new(value).serialize(&mut serializer)?;
    Ok(text)
}

/// A compact JSON formatter that tracks the current nesting depth, and fails if the depth would exceed
/// `MAX_DEPTH`.
struct DepthLimit {
    depth: usize,
}

impl DepthLimit {
    fn open<W: Write + ?Sized>(&mut self, out: &mut W, bracket: &[u8]) -> io::Result<()> {
        if self.depth == MAX_DEPTH {
            let message = format!("arrays and objects are nested too deeply (max {MAX_DEPTH} levels)");
            return Err(io::Error::other(message));
        }
        self.depth += 1;
        out.write_all(bracket)
    }

    fn close<W: Write + ?Sized>(&mut self, out: &mut W, bracket: &[u8]) -> io::Result<()> {
        self.depth -= 1;
        out.write_all(bracket)
    }
}

impl Formatter for DepthLimit {
    // This override is only faster than the default. Binary fields are long arrays of `u8`, and a write of a
    // constant length needs no call of `memcpy`.
    #[inline]
    fn write_u8<W: Write + ?Sized>(&mut self, out: &mut W, value: u8) -> io::Result<()> {
        let digit = |place: u8| b'0' + value / place % 10;
        match value {
            0..10 => out.write_all(&[digit(1)]),
            10..100 => out.write_all(&[digit(10), digit(1)]),
            100.. => out.write_all(&[digit(100), digit(10), digit(1)]),
        }
    }

    fn begin_array<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.open(out, b"[")
    }

    fn end_array<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.close(out, b"]")
    }

    fn begin_object<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.open(out, b"{")
    }

    fn end_object<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.close(out, b"}")
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn bytes_have_the_same_text_as_in_serde_json() {
        let bytes: Vec<u8> = (0..=u8::MAX).collect();
        assert_eq!(super::to_vec(&bytes).unwrap(), serde_json::to_vec(&bytes).unwrap());
    }
}
