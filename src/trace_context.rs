//! The W3C trace context that a message can carry to its handler.

use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER;

/// The flags that W3C defines: `sampled` and `random-trace-id`.
const KNOWN_FLAGS: u8 = 0b11;

/// The trace ID, the sender's span ID and the flags of a
/// [W3C `traceparent`](https://www.w3.org/TR/trace-context/#traceparent-header). Neither ID is zero.
///
/// ```
/// use memberlist_protocol::trace_context::TraceContext;
///
/// let header = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
/// let context: TraceContext = header.parse().unwrap();
/// assert!(context.is_sampled());
/// assert_eq!(context.to_string(), header);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
#[doc(alias = "traceparent")]
pub struct TraceContext {
    trace_id: [u8; 16],
    span_id: [u8; 8],
    flags: u8,
}

impl TraceContext {
    /// Creates a context from big-endian IDs. Returns `None` if an ID is zero, which means that there is no trace.
    /// As W3C requires, unknown flags are cleared.
    pub fn new(trace_id: [u8; 16], span_id: [u8; 8], flags: u8) -> Option<Self> {
        let flags = flags & KNOWN_FLAGS;
        (trace_id != [0; 16] && span_id != [0; 8]).then_some(Self { trace_id, span_id, flags })
    }

    /// Returns the trace ID.
    pub fn trace_id(&self) -> [u8; 16] {
        self.trace_id
    }

    /// Returns the ID of the sender's span, which W3C calls `parent-id`.
    pub fn span_id(&self) -> [u8; 8] {
        self.span_id
    }

    /// Returns the flags `sampled` (bit 0) and `random-trace-id` (bit 1).
    pub fn flags(&self) -> u8 {
        self.flags
    }

    /// Returns whether the sender records the trace.
    pub fn is_sampled(&self) -> bool {
        self.flags & 1 == 1
    }
}

/// Writes a `traceparent` of version 00.
impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let trace_id = u128::from_be_bytes(self.trace_id);
        let span_id = u64::from_be_bytes(self.span_id);
        write!(f, "00-{trace_id:032x}-{span_id:016x}-{:02x}", self.flags)
    }
}

impl fmt::Debug for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TraceContext({self})")
    }
}

/// Reads a `traceparent`. As W3C requires, further fields are ignored in versions after 00.
impl FromStr for TraceContext {
    type Err = TraceContextError;

    fn from_str(header: &str) -> Result<Self, TraceContextError> {
        let mut fields = header.trim_matches([' ', '\t']).split('-');
        let [version] = hex_field(fields.next(), "the version must have 2 lowercase hex digits")?;
        let trace_id = hex_field(fields.next(), "the trace ID must have 32 lowercase hex digits")?;
        let span_id = hex_field(fields.next(), "the span ID must have 16 lowercase hex digits")?;
        let [flags] = hex_field(fields.next(), "the flags must have 2 lowercase hex digits")?;

        match version {
            0xff => Err(TraceContextError("version ff is reserved")),
            0 if fields.next().is_some() => Err(TraceContextError("version 00 must end after the flags")),
            _ => Self::new(trace_id, span_id, flags).ok_or(TraceContextError("an ID must not be zero")),
        }
    }
}

/// Decodes `N` bytes from lowercase hex digits. The error quotes `rule`.
fn hex_field<const N: usize>(field: Option<&str>, rule: &'static str) -> Result<[u8; N], TraceContextError> {
    let error = TraceContextError(rule);
    let field = field.ok_or(error)?;
    if field.len() != 2 * N {
        return Err(error);
    }

    let mut bytes = [0; N];
    HEXLOWER.decode_mut(field.as_bytes(), &mut bytes).map_err(|_| error)?;
    Ok(bytes)
}

/// The reason why a string is not a valid `traceparent`.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid traceparent: {0}")]
pub struct TraceContextError(&'static str);

crate::debug_as_display!(TraceContextError);

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
    const SPAN: &str = "00ad6b7169203331";

    #[test]
    fn header_keeps_only_the_known_flags() {
        for flags in 0..=u8::MAX {
            let header = format!("00-{TRACE}-{SPAN}-{flags:02x}");
            let context: TraceContext = header.parse().unwrap();
            assert_eq!((context.flags(), context.is_sampled()), (flags % 4, flags % 2 == 1));
            assert_eq!((context.trace_id()[0], context.span_id()[7]), (0x0a, 0x31));
            assert_eq!(context.to_string(), format!("00-{TRACE}-{SPAN}-{:02x}", flags % 4));
        }
    }

    #[test]
    fn later_versions_and_surrounding_whitespace_are_accepted() {
        let expected = format!("00-{TRACE}-{SPAN}-01");
        for header in [format!(" {expected}\t"), format!("cc-{TRACE}-{SPAN}-01-more-fields")] {
            assert_eq!(header.parse::<TraceContext>().unwrap().to_string(), expected);
        }
    }

    #[test]
    fn error_names_the_invalid_field() {
        for (header, expected) in [
            (String::new(), "the version"),
            (format!("ff-{TRACE}-{SPAN}-01"), "reserved"),
            (format!("00-{}-{SPAN}-01", TRACE.to_uppercase()), "the trace ID"),
            (format!("00-{}-{SPAN}-01", "é".repeat(16)), "the trace ID"),
            (format!("00-{TRACE}-{SPAN}0-01"), "the span ID"),
            (format!("00-{TRACE}-{SPAN}"), "the flags"),
            (format!("00-{TRACE}-{SPAN}-+1"), "the flags"),
            (format!("00-{TRACE}-{SPAN}-01-"), "must end"),
            (format!("00-{:032}-{SPAN}-01", 0), "zero"),
            (format!("00-{TRACE}-{:016}-01", 0), "zero"),
        ] {
            let error = header.parse::<TraceContext>().unwrap_err();
            assert!(error.to_string().contains(expected), "{header}: {error}");
            assert_eq!(format!("{error:?}"), error.to_string());
        }
    }
}
