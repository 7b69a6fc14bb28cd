//! The name that routes a message to its handler. It consists of the `KIND` of the message type, plus a
//! handler number if several handlers accept that `KIND`. The `KIND` is the string that identifies a message
//! type on the wire.
//!
//! ```text
//! quote/1                    the default handler for the KIND
//! \x1f 2a \x1f quote/1       handler number 42
//! ```

use std::ops::Range;

use super::message::MAX_KIND;

/// The delimiter around a handler number. No application `KIND` starts with this character.
const DELIMITER: char = '\x1f';

/// The number of hexadecimal digits in the highest handler number.
const MAX_DIGITS: usize = 16;

const HEX_DIGITS: &[u8; 16] = b"0123456789abcdef";

/// Maximum length of a `KIND` that is combined with a handler number, in bytes. This leaves space in the name
/// for the number's 16 digits and two delimiters.
pub const MAX_NUMBERED_KIND: usize = MAX_KIND - MAX_DIGITS - 2;

/// The handler numbers of exposed addresses. Their lower 56 bits are random, and must stay out of logs.
pub const ADDRESS_NUMBERS: Range<u64> = 0xad << 56..0xae << 56;

/// A buffer for an encoded handler name.
pub type NameRoom = [u8; MAX_KIND];

/// The name of a handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HandlerName<'a> {
    /// The `KIND` of the handler's messages. Empty for untyped bytes.
    pub kind: &'a str,
    /// The number that distinguishes several handlers of the same `KIND`, or 0 for the default handler.
    pub number: u64,
}

impl<'a> HandlerName<'a> {
    /// Returns the name of the default handler for `kind`.
    pub const fn of(kind: &'a str) -> Self {
        Self { kind, number: 0 }
    }

    /// Parses an encoded name. An invalid number prefix is treated as part of the `KIND`.
    pub fn read(text: &'a str) -> Self {
        text.strip_prefix(DELIMITER).and_then(Self::read_numbered).unwrap_or(Self::of(text))
    }

    /// Parses the text that follows the first delimiter.
    fn read_numbered(text: &'a str) -> Option<Self> {
        let mut number = 0;
        let mut digit_count = 0;
        for byte in text.bytes().take(MAX_DIGITS) {
            let Some(digit) = char::from(byte).to_digit(16) else { break };
            number = number << 4 | u64::from(digit);
            digit_count += 1;
        }

        let kind = text[digit_count..].strip_prefix(DELIMITER)?;
        // `write` produces neither leading zeros nor a prefix for the number 0.
        let is_canonical = digit_count > 0 && !text.starts_with('0');
        is_canonical.then_some(Self { kind, number })
    }

    /// Encodes the handler name, using `buffer` if necessary. If the name includes a handler number, the
    /// encoded name is truncated to [`MAX_KIND`] bytes (see [`MAX_NUMBERED_KIND`]).
    pub fn write<'r>(self, buffer: &'r mut NameRoom) -> &'r str
    where
        'a: 'r,
    {
        if self.number == 0 {
            return self.kind;
        }
        let encoded = self.write_numbered(buffer);
        std::str::from_utf8(encoded).unwrap_or_default()
    }

    /// Encodes the handler name like [`write`](Self::write), but saves the conversion to text.
    #[inline]
    pub fn write_bytes<'r>(self, buffer: &'r mut NameRoom) -> &'r [u8]
    where
        'a: 'r,
    {
        if self.number == 0 { self.kind.as_bytes() } else { self.write_numbered(buffer) }
    }

    /// Writes a delimiter, the number in hexadecimal, another delimiter and the `KIND`. The number must not be 0.
    fn write_numbered(self, buffer: &mut NameRoom) -> &[u8] {
        // This runs for every message, and `write!` would take several times as long.
        let digit_count = self.number.ilog2() as usize / 4 + 1;
        let digits = &mut buffer[1..=digit_count];
        for (position, digit) in digits.iter_mut().rev().enumerate() {
            let nibble = (self.number >> (4 * position)) as usize % 16;
            *digit = HEX_DIGITS[nibble];
        }
        buffer[0] = DELIMITER as u8;
        buffer[digit_count + 1] = DELIMITER as u8;

        let kind_start = digit_count + 2;
        let end = MAX_KIND.min(kind_start + self.kind.len());
        let truncated_kind = &self.kind.as_bytes()[..end - kind_start];
        buffer[kind_start..end].copy_from_slice(truncated_kind);
        &buffer[..end]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_unnumbered_name_equals_kind() {
        let longest = "k".repeat(MAX_NUMBERED_KIND);
        for kind in ["", "a", "quote/1", "\x1f", "\x1f17", "17\x1f", &longest] {
            for number in [0, 1, 9, 10, 0xabcdef, u64::MAX] {
                let name = HandlerName { kind, number };
                let mut room = [0; MAX_KIND];
                let text = name.write(&mut room);
                assert_eq!(HandlerName::read(text), name);
                assert_eq!(text == kind, number == 0);
            }
        }
    }

    #[test]
    fn invalid_number_belongs_to_the_kind() {
        for text in
            ["\x1f0\x1fa", "\x1f\x1fa", "\x1f+1\x1fa", "\x1fg\x1fa", "\x1f11111111111111111\x1fa", "\x1f1"]
        {
            assert_eq!(HandlerName::read(text), HandlerName::of(text), "{text:?}");
        }
    }
}
