//! The frames with which a sender learns which of the receiver's handlers belong to one actor.
//!
//! They exist since wire version 6. A receiver sends none before it has been asked.

use super::{finish_frame, read_kind, read_u64, start_frame, write_kind_frame, write_u64};
use crate::wire::WireError;

const WHICH: u8 = 10;
const ACTOR: u8 = 23;
const ALONE: u8 = 24;
const NOT_YET: u8 = 25;
const CHANGED: u8 = 26;

/// A question about a handler, or what the receiver says in return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActorFrame<'a> {
    /// Asks which actor has the named handler.
    Which(&'a str),
    /// Answers the oldest open question of the connection.
    Answer(ServedBy),
    /// Withdraws all earlier answers, because a handler has been added or the receiver's startup has ended.
    Changed,
}

/// The actor behind a handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServedBy {
    /// The handlers with the same number belong to one actor.
    Actor(u64),
    /// The handler belongs to the library, or does not exist.
    Alone,
    /// The handler does not exist, but the receiver is still starting.
    NotYet,
}

impl<'a> ActorFrame<'a> {
    /// Appends the frame.
    pub fn write(&self, out: &mut Vec<u8>) {
        let start = out.len();
        match *self {
            Self::Which(name) => return write_kind_frame(WHICH, name, &[], out),
            Self::Answer(ServedBy::Actor(number)) => {
                start_frame(ACTOR, out);
                write_u64(number, out);
            }
            Self::Answer(ServedBy::Alone) => start_frame(ALONE, out),
            Self::Answer(ServedBy::NotYet) => start_frame(NOT_YET, out),
            Self::Changed => start_frame(CHANGED, out),
        }
        finish_frame(start, 0, out);
    }

    /// Decodes a frame that occupies all of `bytes`, excluding the length prefix. Returns `None` for any other frame.
    pub fn read(bytes: &'a [u8]) -> Option<Result<Self, WireError>> {
        let (&code, mut rest) = bytes.split_first()?;
        let frame = match code {
            WHICH => read_kind(&mut rest).map(Self::Which),
            ACTOR => read_u64(&mut rest).map(|number| Self::Answer(ServedBy::Actor(number))),
            ALONE => Ok(Self::Answer(ServedBy::Alone)),
            NOT_YET => Ok(Self::Answer(ServedBy::NotYet)),
            CHANGED => Ok(Self::Changed),
            _ => return None,
        };
        Some(if frame.is_ok() && !rest.is_empty() { Err(WireError::Trailing) } else { frame })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::link::LENGTH;

    #[test]
    fn each_frame_has_its_bytes_and_no_others() {
        let frames: [(_, &[u8]); 5] = [
            (ActorFrame::Which("a/1"), b"\x0a\x03a/1"),
            (ActorFrame::Answer(ServedBy::Actor(258)), &[23, 2, 1, 0, 0, 0, 0, 0, 0]),
            (ActorFrame::Answer(ServedBy::Alone), &[24]),
            (ActorFrame::Answer(ServedBy::NotYet), &[25]),
            (ActorFrame::Changed, &[26]),
        ];
        for (frame, bytes) in frames {
            let mut written = Vec::new();
            frame.write(&mut written);
            assert_eq!(written.split_at(LENGTH), (&(bytes.len() as u32).to_le_bytes()[..], bytes));

            assert_eq!(ActorFrame::read(bytes), Some(Ok(frame)));
            assert_eq!(ActorFrame::read(&[bytes, &[0]].concat()), Some(Err(WireError::Trailing)));
            assert!(ActorFrame::read(&bytes[..bytes.len() - 1]).is_none_or(|read| read.is_err()));
        }
    }
}
