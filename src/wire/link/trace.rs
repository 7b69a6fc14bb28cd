//! The frame that attaches a W3C trace context to the next message on a connection.

use super::{finish_frame, start_frame};
use crate::trace_context::TraceContext;
use crate::wire::WireError;

/// A frame that holds the trace context of the next message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceFrame(pub TraceContext);

impl TraceFrame {
    const CODE: u8 = 9;

    /// Appends the frame.
    pub fn write(&self, out: &mut Vec<u8>) {
        let Self(context) = self;
        let start = out.len();
        start_frame(Self::CODE, out);
        out.extend_from_slice(&context.trace_id());
        out.extend_from_slice(&context.span_id());
        out.push(context.flags());
        finish_frame(start, 0, out);
    }

    /// Decodes a trace frame from `bytes`, which must not include the length prefix. Returns `None` for any
    /// other type of frame. Any bytes after the trace flags are reserved for later versions, and are ignored.
    pub fn read(bytes: &[u8]) -> Option<Result<Self, WireError>> {
        bytes.strip_prefix(&[Self::CODE]).map(Self::read_fields)
    }

    fn read_fields(bytes: &[u8]) -> Result<Self, WireError> {
        let (trace_id, rest) = bytes.split_first_chunk().ok_or(WireError::Truncated)?;
        let (span_id, rest) = rest.split_first_chunk().ok_or(WireError::Truncated)?;
        let flags = rest.first().ok_or(WireError::Truncated)?;
        TraceContext::new(*trace_id, *span_id, *flags).map(Self).ok_or(WireError::Malformed)
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;
    use crate::wire::link::LENGTH;

    const GOLDEN: &str = "1a000000090af7651916cd43dd8448eb211c80319cb7ad6b716920333103";

    fn frame() -> TraceFrame {
        TraceFrame("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-03".parse().unwrap())
    }

    #[test]
    fn frame_has_fixed_bytes() {
        let mut bytes = Vec::new();
        frame().write(&mut bytes);
        assert_eq!(HEXLOWER.encode(&bytes), GOLDEN);
        assert_eq!(TraceFrame::read(&bytes[LENGTH..]), Some(Ok(frame())));
        assert_eq!(super::super::read(&bytes[LENGTH..]), Err(WireError::Kind));
    }

    #[test]
    fn unknown_flags_from_a_peer_are_cleared() {
        let mut body = HEXLOWER.decode(GOLDEN.as_bytes()).unwrap().split_off(LENGTH);
        *body.last_mut().unwrap() = 0xff;
        assert_eq!(TraceFrame::read(&body), Some(Ok(frame())));
    }

    #[test]
    fn short_frames_and_zero_ids_are_errors_but_longer_frames_are_read() {
        let body = HEXLOWER.decode(GOLDEN.as_bytes()).unwrap().split_off(LENGTH);
        for len in 1..body.len() {
            assert_eq!(TraceFrame::read(&body[..len]), Some(Err(WireError::Truncated)));
        }
        assert_eq!(TraceFrame::read(&[&[9][..], &[0; 25]].concat()), Some(Err(WireError::Malformed)));
        assert_eq!(TraceFrame::read(&[&body[..], b"more"].concat()), Some(Ok(frame())));
        assert_eq!((TraceFrame::read(&[]), TraceFrame::read(&body[1..])), (None, None));
    }
}
