//! The kinds of TCP streams, and the responses to streams that are rejected before their content is read. The
//! kind follows the [header](super::packet::header) that streams share with packets:
//!
//! ```text
//! B1 [F4 length label] flags  [encryption header]  kind  (length bytes)*
//! ```

use smallvec::SmallVec;

use super::WireError;
use super::hashicorp::messages::kind;
use super::packet::header::{Envelope, WIRE};

/// The response to a stream that uses an unsupported version of the wire format. It consists of an invalid
/// length prefix and two more bytes. These bytes identify the responder's lowest and highest supported format
/// versions. This layout is the same in all versions.
pub const OTHER_WIRE: [u8; 6] = [0xFF, 0xFF, 0xFF, 0xFF, WIRE, WIRE];

/// The prefix of the response to a rejected stream. A [`StreamRejection`] byte follows.
pub const REFUSED: [u8; 4] = [0xFE, 0xFF, 0xFF, 0xFF];

/// Returns whether the first four bytes of a response could be a TLS alert from a node that accepts only TLS.
///
/// The same four bytes could also be a valid length prefix. Reading further distinguishes the two cases,
/// because a TLS alert is only seven bytes long in total.
pub fn may_be_alert(response: [u8; 4]) -> bool {
    // A TLS record starts with its type (alert), the major and minor version, and the high byte of its
    // length.
    matches!(response, [0x15, 3, _, 0])
}

/// The purpose of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamKind {
    /// A full state exchange (push/pull).
    PushPull,
    /// A fallback ping to a node that did not respond over UDP.
    Ping,
    /// A connection of a [link](crate::link).
    Link,
    /// A stream that carries a [key rotation](super::key_rotation) command.
    Order,
    /// An upload: a message followed by a body.
    Upload,
    /// An application message. Used only in the HashiCorp format.
    User,
}

impl StreamKind {
    /// Encodes the kind as a byte.
    pub fn byte(self) -> u8 {
        match self {
            Self::PushPull => 1,
            Self::Ping => 2,
            Self::Link => 3,
            Self::Order => 4,
            Self::Upload => 5,
            Self::User => kind::USER,
        }
    }

    /// Decodes a native stream kind.
    ///
    /// # Errors
    /// Returns [`WireError::Kind`] for an unknown kind.
    pub fn of(byte: u8) -> Result<Self, WireError> {
        [Self::PushPull, Self::Ping, Self::Link, Self::Order, Self::Upload]
            .into_iter()
            .find(|kind| kind.byte() == byte)
            .ok_or(WireError::Kind)
    }
}

impl Envelope {
    /// Returns the first bytes of an unencrypted stream of this kind.
    pub fn open_stream(&self, kind: StreamKind) -> SmallVec<u8, 16> {
        let mut preamble = SmallVec::from(self.as_bytes());
        preamble.push(kind.byte());
        preamble
    }
}

/// The reason why a stream is rejected before its content is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamRejection {
    /// The label is not accepted.
    Label = 1,
    /// The stream is unencrypted, uses an unknown key, or fails to decrypt.
    Key = 2,
}

impl StreamRejection {
    /// Returns the rejection to send to a peer whose stream failed with `error`. Returns `None` if no
    /// response is sent for that error.
    pub fn of(error: WireError) -> Option<Self> {
        match error {
            WireError::Label => Some(Self::Label),
            WireError::Sealed | WireError::Unsealed | WireError::Seal => Some(Self::Key),
            _ => None,
        }
    }

    /// Encodes the response.
    pub fn answer(self) -> [u8; 5] {
        [REFUSED[0], REFUSED[1], REFUSED[2], REFUSED[3], self as u8]
    }

    /// Decodes the byte that follows [`REFUSED`].
    ///
    /// # Errors
    /// Returns [`WireError::Kind`] for an unknown reason.
    pub fn read(byte: u8) -> Result<Self, WireError> {
        [Self::Label, Self::Key].into_iter().find(|reason| *reason as u8 == byte).ok_or(WireError::Kind)
    }
}

/// Returns whether a response starts like [`OTHER_WIRE`].
pub fn is_other_wire(response: [u8; 4]) -> bool {
    OTHER_WIRE.starts_with(&response)
}

/// Returns whether a response starts like the error that HashiCorp's memberlist sends for an unrecognized
/// stream.
pub fn is_memberlist(response: [u8; 4]) -> bool {
    // In MessagePack: a map with one entry (0x81), whose key is a string of five bytes (0xa5), "Error".
    response == [kind::ERROR, 0x81, 0xa5, b'E']
}
