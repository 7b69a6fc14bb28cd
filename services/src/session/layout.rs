//! Finds the fields of an encoded [`Record`] without parsing its state.
//!
//! Every replica ranks every write, and a read needs the state of only one of two entries. All releases write the
//! state first, and then fields without braces in a fixed order. Any other layout is left to serde.

use super::id::Id;
use super::record::Record;

/// A record whose state, ID and stamp are still text.
pub(super) type RawRecord<'a> = Record<&'a str, &'a str, &'a str>;

impl<'a> RawRecord<'a> {
    /// Returns `None` unless the value of a map entry has the usual layout.
    pub(super) fn of(value: &'a [u8]) -> Option<Self> {
        let text = json_text(value)?.strip_prefix(r#"{"state":"#)?.strip_suffix('}')?;
        let (state, rest) = text.split_at(text.rfind('}')? + 1);

        let mut fields = Fields(rest);
        let record = Self {
            state,
            changed: fields.number(r#","changed":"#)?,
            written: fields.number(r#","written":"#)?,
            expires: fields.number(r#","expires":"#)?,
            keep_until: fields.number(r#","keep_until":"#).unwrap_or(0),
            id: fields.string(r#","id":""#),
            stamp: fields.string(r#","stamp":""#),
            is_unused: fields.0 == r#","unused":true"#,
        };
        (record.is_unused || fields.0.is_empty()).then_some(record)
    }

    pub(super) fn parse(self) -> Option<Record> {
        let Self { state, changed, written, expires, keep_until, id, stamp, is_unused } = self;
        let state = serde_json::from_str(state).ok()?;
        let id = match id {
            Some(text) => Some(Id::parse(text)?),
            None => None,
        };
        let stamp = stamp.map(str::to_owned);
        Some(Record { state, changed, written, expires, keep_until, id, stamp, is_unused })
    }
}

/// Skips the marker of `Json`, and the length in bincode's variable format.
fn json_text(value: &[u8]) -> Option<&str> {
    match value {
        [b'J', ..=250, text @ ..] | [b'J', 251, _, _, text @ ..] | [b'J', 252, _, _, _, _, text @ ..] => {
            str::from_utf8(text).ok()
        }
        _ => None,
    }
}

/// The fields that have not been read yet. A method that returns `None` consumes nothing.
struct Fields<'a>(&'a str);

impl<'a> Fields<'a> {
    #[inline(always)]
    fn number(&mut self, prefix: &str) -> Option<u64> {
        let text = self.0.strip_prefix(prefix)?;
        let mut number = 0_u64;
        let mut digits = 0;
        for digit in text.bytes().take_while(u8::is_ascii_digit) {
            number = number.checked_mul(10)?.checked_add((digit - b'0').into())?;
            digits += 1;
        }

        self.0 = text.get(digits..).filter(|_| digits > 0)?;
        Some(number)
    }

    /// Reads Base64, which has no escapes.
    #[inline(always)]
    fn string(&mut self, prefix: &str) -> Option<&'a str> {
        let (string, rest) = self.0.strip_prefix(prefix)?.split_once('"')?;
        self.0 = rest;
        Some(string)
    }
}
