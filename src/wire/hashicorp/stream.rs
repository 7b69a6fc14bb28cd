//! Finds the end of a message on a stream. Only encrypted messages have a length prefix.

use super::messages::kind;
use super::msgpack::Scanner;
use super::push_pull;
use super::push_pull::PushPullHeader;
use crate::wire::WireError;

/// An incremental parser that finds the end of a partially received message.
#[derive(Debug, Default)]
pub struct Extent {
    stage: Stage,
    scanner: Scanner,
}

#[derive(Clone, Copy, Debug, Default)]
enum Stage {
    /// The parser has not read the kind byte yet.
    #[default]
    Start,
    /// The parser is scanning the first MessagePack value of a message. The field is the message's kind byte.
    Body(u8),
    /// The parser is scanning the members of a push/pull state. The field is the size of the application
    /// state that follows them, in bytes.
    Members(usize),
    /// The total length of the message is known.
    End(usize),
}

/// Indicates whether a stream message has been received completely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrived {
    /// The message is complete and has this length.
    Whole(usize),
    /// The message needs at least this many more bytes.
    Missing(usize),
}

impl Extent {
    /// Scans `bytes`, which must hold everything received so far. If the message is complete, returns its
    /// length. Otherwise returns the minimum number of bytes that are still missing.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the message is malformed.
    pub fn look(&mut self, bytes: &[u8]) -> Result<Arrived, WireError> {
        loop {
            self.stage = match self.stage {
                Stage::Start => match *bytes {
                    [] => return Ok(Arrived::Missing(1)),
                    [kind::ENCRYPT, a, b, c, d, ..] => {
                        Stage::End((u32::from_be_bytes([a, b, c, d]) as usize).saturating_add(5))
                    }
                    [kind::ENCRYPT, ..] => return Ok(Arrived::Missing(5 - bytes.len())),
                    [
                        of @ (kind::PING
                        | kind::ACK
                        | kind::PUSH_PULL
                        | kind::USER
                        | kind::COMPRESS
                        | kind::ERROR),
                        ..,
                    ] => {
                        self.scanner = Scanner { at: 1, values: 1 };
                        Stage::Body(of)
                    }
                    _ => return Err(WireError::Kind),
                },
                Stage::Body(of) => match self.scanner.advance(bytes)? {
                    0 if of == kind::PUSH_PULL => {
                        let head = PushPullHeader::read(&mut &bytes[1..self.scanner.at])?;
                        self.scanner.values = head.nodes.into();
                        Stage::Members(head.user_state_len as usize)
                    }
                    0 if of == kind::USER => {
                        let (len, _) = push_pull::user_len(&mut &bytes[1..self.scanner.at])?;
                        Stage::End(self.scanner.at.saturating_add(len as usize))
                    }
                    0 => Stage::End(self.scanner.at),
                    missing => return Ok(Arrived::Missing(missing)),
                },
                Stage::Members(user) => match self.scanner.advance(bytes)? {
                    0 => Stage::End(self.scanner.at.saturating_add(user)),
                    missing => return Ok(Arrived::Missing(missing.saturating_add(user))),
                },
                Stage::End(end) if end <= bytes.len() => return Ok(Arrived::Whole(end)),
                Stage::End(end) => return Ok(Arrived::Missing(end - bytes.len())),
            };
        }
    }
}
