//! The kinds of streams, and the answers to a stream that is refused before anything in it is read.
//!
//! ```text
//! B1 [F4 length label] flags  [encryption header]  kind  (length bytes)*
//! ```

use smallvec::SmallVec;

use super::WireError;
use super::hashicorp::messages::kind;
use super::packet::header::{Envelope, WIRE};

old_names!(wire::stream);

/// The answer to a stream of another version of the wire, which is the same in all versions: a
/// length that no answer has, then the lowest and the highest first byte that the answering node
/// understands.
pub const OTHER_WIRE: [u8; 6] = [0xFF, 0xFF, 0xFF, 0xFF, WIRE, WIRE];

/// The first bytes of the answer to a refused stream. One more byte follows, the reason: a
/// [`StreamRejection`].
pub const REFUSED: [u8; 4] = [0xFE, 0xFF, 0xFF, 0xFF];

/// Whether the first four bytes of an answer may be a TLS alert, from a node that accepts TLS
/// alone. They could also be the length of an answer, but an alert ends three bytes later.
pub fn may_be_alert(answer: [u8; 4]) -> bool {
    matches!(answer, [0x15, 3, _, 0])
}

/// The kind of a stream, which says what it is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamKind {
    /// An exchange of full states.
    PushPull,
    /// A ping of a node that did not answer a datagram.
    Ping,
    /// A connection of a [link](crate::link).
    Link,
    /// A command of a [key rotation](super::key_rotation).
    Order,
    /// An upload: a message with a body behind it.
    Upload,
    /// A message of the application, on HashiCorp's wire alone.
    User,
}

impl StreamKind {
    /// The kind as a byte.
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

    /// Reads a kind.
    ///
    /// # Errors
    /// [`WireError::Kind`].
    pub fn of(byte: u8) -> Result<Self, WireError> {
        [Self::PushPull, Self::Ping, Self::Link, Self::Order, Self::Upload]
            .into_iter()
            .find(|kind| kind.byte() == byte)
            .ok_or(WireError::Kind)
    }
}

impl Envelope {
    /// The first bytes of a stream of that kind.
    pub fn open_stream(&self, kind: StreamKind) -> SmallVec<[u8; 16]> {
        let mut head = SmallVec::from_slice(self.as_bytes());
        head.push(kind.byte());
        head
    }
}

/// The reason why a stream is refused before anything in it is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamRejection {
    /// The label is not accepted.
    Label = 1,
    /// It is not encrypted, or with another key, or does not decrypt.
    Key = 2,
}

impl StreamRejection {
    /// The reason to answer with after an error, if the error is to be answered.
    pub fn of(error: WireError) -> Option<Self> {
        match error {
            WireError::Label => Some(Self::Label),
            WireError::Sealed | WireError::Unsealed | WireError::Seal => Some(Self::Key),
            _ => None,
        }
    }

    /// The answer as bytes.
    pub fn answer(self) -> [u8; 5] {
        let [a, b, c, d] = REFUSED;
        [a, b, c, d, self as u8]
    }

    /// Reads the byte behind [`REFUSED`].
    ///
    /// # Errors
    /// [`WireError::Kind`].
    pub fn read(byte: u8) -> Result<Self, WireError> {
        [Self::Label, Self::Key].into_iter().find(|why| *why as u8 == byte).ok_or(WireError::Kind)
    }
}

/// Whether the first four bytes of an answer are those of [`OTHER_WIRE`].
pub fn is_other_wire(answer: [u8; 4]) -> bool {
    OTHER_WIRE.starts_with(&answer)
}

/// Whether they are those of the error with which HashiCorp's memberlist answers a stream that it
/// does not understand.
pub fn is_memberlist(answer: [u8; 4]) -> bool {
    answer == [kind::ERROR, 0x81, 0xa5, b'E']
}
