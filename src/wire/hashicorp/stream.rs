//! Finds the end of a message on a stream in HashiCorp's format. Only encrypted messages have a length
//! prefix, so the others must be scanned as they arrive.
//!
//! ```text
//! encrypted:    kind  length (4)  bytes
//! push/pull:    kind  header  member*  application state
//! application:  kind  header  payload
//! others:       kind  value
//! ```
//!
//! Each header, member and value is one MessagePack value. A header gives the number or size of what follows
//! it.

use super::messages::kind;
use super::msgpack::Scanner;
use super::packet::ENCRYPTED_HEADER_LEN;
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
    /// The parser is scanning the first MessagePack value of a message.
    FirstValue { message_kind: u8 },
    /// The parser is scanning the members of a push/pull state, which the application state follows.
    Members { user_state_len: usize },
    /// The total length of the message is known.
    End { message_len: usize },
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
            // Each stage returns the number of bytes that it lacks, or moves to a later stage and returns 0.
            let missing = match self.stage {
                Stage::Start => self.read_kind(bytes)?,
                Stage::FirstValue { message_kind } => self.scan_first_value(message_kind, bytes)?,
                Stage::Members { user_state_len } => self.scan_members(user_state_len, bytes)?,
                Stage::End { message_len } if message_len <= bytes.len() => {
                    return Ok(Arrived::Whole(message_len));
                }
                Stage::End { message_len } => message_len - bytes.len(),
            };
            if missing > 0 {
                return Ok(Arrived::Missing(missing));
            }
        }
    }

    fn read_kind(&mut self, bytes: &[u8]) -> Result<usize, WireError> {
        let Some((&message_kind, rest)) = bytes.split_first() else { return Ok(1) };
        match message_kind {
            kind::ENCRYPT => {
                let Some(len) = rest.first_chunk() else { return Ok(ENCRYPTED_HEADER_LEN - bytes.len()) };
                let encrypted_len = u32::from_be_bytes(*len) as usize;
                self.stage = Stage::End { message_len: encrypted_len.saturating_add(ENCRYPTED_HEADER_LEN) };
            }
            kind::PING | kind::ACK | kind::PUSH_PULL | kind::USER | kind::COMPRESS | kind::ERROR => {
                self.scanner = Scanner { offset: 1, remaining_values: 1 };
                self.stage = Stage::FirstValue { message_kind };
            }
            _ => return Err(WireError::Kind),
        }
        Ok(0)
    }

    fn scan_first_value(&mut self, message_kind: u8, bytes: &[u8]) -> Result<usize, WireError> {
        let missing = self.scanner.advance(bytes)?;
        if missing > 0 {
            return Ok(missing);
        }

        let value_end = self.scanner.offset;
        let mut value = &bytes[1..value_end];
        match message_kind {
            kind::PUSH_PULL => {
                let header = PushPullHeader::read(&mut value)?;
                self.scanner.remaining_values = header.nodes.into();
                self.stage = Stage::Members { user_state_len: header.user_state_len as usize };
            }
            kind::USER => {
                let (payload_len, _is_unsigned) = push_pull::read_user_header(&mut value)?;
                self.stage = Stage::End { message_len: value_end.saturating_add(payload_len as usize) };
            }
            _ => self.stage = Stage::End { message_len: value_end },
        }
        Ok(0)
    }

    fn scan_members(&mut self, user_state_len: usize, bytes: &[u8]) -> Result<usize, WireError> {
        let missing = self.scanner.advance(bytes)?;
        if missing > 0 {
            // The application state follows the members, so it is missing too.
            return Ok(missing.saturating_add(user_state_len));
        }

        self.stage = Stage::End { message_len: self.scanner.offset.saturating_add(user_state_len) };
        Ok(0)
    }
}
