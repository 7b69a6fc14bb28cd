//! The name that routes a message to its handler. It consists of the `KIND` of the message type, plus a
//! handler number if several handlers accept that `KIND`.
//!
//! ```text
//! quote/1                    the default handler for the KIND
//! \x1f 2a \x1f quote/1       handler number 42
//! ```
//!
//! Version 0.1.0 does not support handler numbers. It rejects a message that has a handler number, and
//! reports that no handler exists.

use std::ops::Range;

use super::message::MAX_KIND;

/// The delimiter around a handler number. No application `KIND` starts with this character.
const DELIMITER: char = '\x1f';

/// The number of hexadecimal digits in the highest handler number.
const MAX_DIGITS: usize = 16;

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

    fn read_numbered(text: &'a str) -> Option<Self> {
        let mut number = 0;
        let mut digits = 0;
        for digit in text.bytes().take(MAX_DIGITS).map_while(|byte| char::from(byte).to_digit(16)) {
            number = number << 4 | u64::from(digit);
            digits += 1;
        }

        let kind = text[digits..].strip_prefix(DELIMITER)?;
        let is_canonical = digits > 0 && !text.starts_with('0');
        is_canonical.then_some(Self { kind, number })
    }

    /// Encodes the handler name, using `room` as the buffer. If the name includes a handler number, the
    /// encoded name is truncated to [`MAX_KIND`] bytes (see [`MAX_NUMBERED_KIND`]).
    pub fn write<'r>(self, room: &'r mut NameRoom) -> &'r str
    where
        'a: 'r,
    {
        if self.number == 0 {
            return self.kind;
        }
        std::str::from_utf8(self.write_numbered(room)).unwrap_or_default()
    }

    /// Encodes the handler name like [`write`](Self::write), but saves the conversion to text.
    #[inline]
    pub fn write_bytes<'r>(self, room: &'r mut NameRoom) -> &'r [u8]
    where
        'a: 'r,
    {
        if self.number == 0 { self.kind.as_bytes() } else { self.write_numbered(room) }
    }

    fn write_numbered(self, room: &mut NameRoom) -> &[u8] {
        // This runs for every message, and `write!` would take several times as long.
        let digits = self.number.ilog2() as usize / 4 + 1;
        for (place, digit) in room[1..=digits].iter_mut().rev().enumerate() {
            *digit = b"0123456789abcdef"[(self.number >> (4 * place)) as usize % 16];
        }
        (room[0], room[digits + 1]) = (DELIMITER as u8, DELIMITER as u8);
        let (start, len) = (digits + 2, MAX_KIND.min(digits + 2 + self.kind.len()));
        room[start..len].copy_from_slice(&self.kind.as_bytes()[..len - start]);
        &room[..len]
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
