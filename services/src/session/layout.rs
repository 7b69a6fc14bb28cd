//! Finds the fields of an encoded [`Record`] without parsing its state.
//!
//! This saves time in two places. Every replica ranks every write for eviction, which needs no state. A read
//! needs the state of only one of the session's two entries.
//!
//! All releases write the same layout: the state first, and then fields without braces in a fixed order. Any
//! other layout is left to serde. The smallest record looks like this:
//!
//! ```text
//! {"state":{"user":"ann"},"changed":1,"written":2,"expires":3}
//! ```

use super::id::Id;
use super::record::Record;

/// A record whose state, ID and stamp are still text.
pub(super) type RawRecord<'a> = Record<&'a str, &'a str, &'a str>;

impl<'a> RawRecord<'a> {
    /// Returns `None` unless the value of a map entry has the usual layout.
    pub(super) fn of(value: &'a [u8]) -> Option<Self> {
        let json = json_text(value)?;
        let text = json.strip_prefix(r#"{"state":"#)?.strip_suffix('}')?;
        // The later fields have no braces, so the last brace closes the state.
        let state_len = text.rfind('}')? + 1;
        let (state, rest) = text.split_at(state_len);

        let mut fields = Fields { rest };
        let changed = fields.take_number(r#","changed":"#)?;
        let written = fields.take_number(r#","written":"#)?;
        let expires = fields.take_number(r#","expires":"#)?;
        let keep_until = fields.take_number(r#","keep_until":"#).unwrap_or(0);
        let id = fields.take_string(r#","id":""#);
        let stamp = fields.take_string(r#","stamp":""#);
        let is_unprotected = match fields.rest {
            "" => false,
            r#","unused":true"# => true,
            _ => return None,
        };

        Some(Self { state, changed, written, expires, keep_until, id, stamp, is_unprotected })
    }

    /// Parses the fields that are still text.
    pub(super) fn parse(self) -> Option<Record> {
        let Self { state, changed, written, expires, keep_until, id, stamp, is_unprotected } = self;
        let state = serde_json::from_str(state).ok()?;
        let id = match id {
            Some(text) => Some(Id::parse(text)?),
            None => None,
        };
        let stamp = stamp.map(str::to_owned);
        Some(Record { state, changed, written, expires, keep_until, id, stamp, is_unprotected })
    }
}

/// Returns the text of an encoded `Json` value, which follows the marker `J` and the text's length.
fn json_text(value: &[u8]) -> Option<&str> {
    // In bincode's format, a length up to 250 is one byte. 251 precedes a `u16`, and 252 precedes a `u32`.
    match value {
        [b'J', ..=250, text @ ..] | [b'J', 251, _, _, text @ ..] | [b'J', 252, _, _, _, _, text @ ..] => {
            str::from_utf8(text).ok()
        }
        _ => None,
    }
}

/// Reads the fields after the state, one by one. A method that returns `None` consumes nothing.
struct Fields<'a> {
    /// The text that has not been read yet.
    rest: &'a str,
}

impl<'a> Fields<'a> {
    /// Reads `prefix` and the number that follows it.
    #[inline(always)]
    fn take_number(&mut self, prefix: &str) -> Option<u64> {
        let text = self.rest.strip_prefix(prefix)?;

        let mut number = 0_u64;
        let mut digit_count = 0;
        for character in text.bytes().take_while(u8::is_ascii_digit) {
            let digit = u64::from(character - b'0');
            number = number.checked_mul(10)?.checked_add(digit)?;
            digit_count += 1;
        }
        if digit_count == 0 {
            return None;
        }

        self.rest = text.get(digit_count..)?;
        Some(number)
    }

    /// Reads `prefix` and the string up to the next quote. The strings are Base64, which has no escapes.
    #[inline(always)]
    fn take_string(&mut self, prefix: &str) -> Option<&'a str> {
        let (string, rest) = self.rest.strip_prefix(prefix)?.split_once('"')?;
        self.rest = rest;
        Some(string)
    }
}
