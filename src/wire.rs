//! Messages as bytes, on two wires. Only this module depends on which one a cluster speaks.
//!
//! ```text
//!   rules, probes, gossip, links  ──►  Message, State  ──►  Wire  ─┬─►  native        ─► packet, encryption, compression
//!                                                                  └─►  hashicorp     ─► packet, encryption, framing there
//! ```
//!
//! | look for | in |
//! |---|---|
//! | what nodes tell each other | [`message`], [`relay`], [`state`], [`link`], [`key_rotation`] |
//! | whom a message is for | [`handler_name`] |
//! | the bytes of a message | [`native`], [`hashicorp`] |
//! | the bytes around messages: label, encryption, checksum, compression | [`packet`], [`encryption`], [`compression`] |
//! | the first bytes of a stream | [`stream`] |
//! | what one wire can say and the other cannot | [`Wire`] |

use bytes::Bytes;
use rand::Rng;

use self::message::{Message, Remembered};
use self::native::DoesNotFit;
use crate::membership::member::meta_len;
use crate::membership::{Name, NodeId, Tags, Versions};

pub mod bundle;
mod capabilities;
pub mod compression;
pub mod encryption;
mod error;
pub mod handler_name;
pub mod hashicorp;
pub mod key_rotation;
pub mod link;
pub mod message;
pub mod native;
pub mod packet;
mod refusal;
pub mod relay;
pub mod schema;
pub mod shared_state;
pub mod state;
pub mod stream;
pub mod tagged_kind;

#[cfg(test)]
mod golden;

pub use self::capabilities::Wire;
pub use self::error::WireError;

old_names!(wire);

impl Wire {
    /// Encodes a message at the front of `room` and returns its length.
    ///
    /// # Errors
    /// [`DoesNotFit`] when `room` is too small, or the wire has no such message.
    pub fn encode(self, message: &Message, room: &mut [u8]) -> Result<usize, DoesNotFit> {
        match self {
            Self::Native => native::encode(message, room),
            Self::HashiCorp => {
                let bytes = hashicorp::encoded(message)?;
                room.get_mut(..bytes.len()).ok_or(DoesNotFit)?.copy_from_slice(&bytes);
                Ok(bytes.len())
            }
        }
    }

    /// Encodes a message.
    ///
    /// # Errors
    /// [`DoesNotFit`] when it is longer than `max`, or the wire has no such message.
    pub fn encoded(self, message: &Message, max: usize) -> Result<Bytes, DoesNotFit> {
        match self {
            Self::Native => native::encoded(message, max),
            Self::HashiCorp => hashicorp::encoded(message)
                .and_then(|bytes| if bytes.len() <= max { Ok(bytes.into()) } else { Err(DoesNotFit) }),
        }
    }

    /// Reads a message that takes all of `bytes`.
    ///
    /// # Errors
    /// The reason why they cannot be read.
    pub fn decode(self, bytes: &[u8]) -> Result<Message, WireError> {
        match self {
            Self::Native => native::decode(bytes),
            Self::HashiCorp => hashicorp::decode(bytes),
        }
    }

    /// Encodes a member of a full state and appends it.
    pub fn append_remembered(self, remembered: &Remembered, out: &mut Vec<u8>) {
        match self {
            Self::Native => native::encode_remembered(remembered, out),
            Self::HashiCorp => hashicorp::append_remembered(remembered, out),
        }
    }

    /// Reads the first of the remaining members of a full state, and returns how many bytes it
    /// took. The member is `None` if it cannot be one here.
    ///
    /// # Errors
    /// The reason why they cannot be read.
    pub fn decode_remembered(self, bytes: &[u8]) -> Result<(Option<Remembered>, usize), WireError> {
        match self {
            Self::Native => native::decode_remembered(bytes).map(|(member, used)| (Some(member), used)),
            Self::HashiCorp => hashicorp::decode_remembered(bytes),
        }
    }

    /// Encodes the application's states that fit into `max` bytes together, and returns the keys of
    /// the others. Without [keys](Self::has_keyed_states) on the wire only the first one is sent.
    pub fn encode_shared(self, states: Vec<(&str, Bytes)>, max: usize) -> (Bytes, Vec<&str>) {
        match self {
            Self::Native => shared_state::encode(&states, max),
            Self::HashiCorp => shared_state::bare(states, max),
        }
    }

    /// A node's new tags and metadata as the others will have them. Without [tags](Self::has_tags)
    /// on the wire they are one and the same: metadata replaces the tags, or the tags the metadata.
    pub fn own_words(self, tags: Option<Tags>, meta: Option<Bytes>) -> (Option<Tags>, Option<Bytes>) {
        match (self, tags, meta) {
            (Self::HashiCorp, tags, Some(meta)) if !meta.is_empty() || tags.is_none() => {
                (Some(hashicorp::tags_of_meta(&meta)), Some(meta))
            }
            (Self::HashiCorp, Some(tags), _) => {
                let meta = hashicorp::tags_as_meta(&tags).into();
                (Some(tags), Some(meta))
            }
            (_, tags, meta) => (tags, meta),
        }
    }

    /// The bytes that tags and metadata take together.
    pub fn words_len(self, tags: &Tags, meta: &[u8]) -> usize {
        match self {
            Self::Native => meta_len(meta, tags),
            Self::HashiCorp => meta.len(),
        }
    }

    /// Whether a member with those versions answers pings over streams, which memberlist does from
    /// version 3 on.
    pub fn pings_streams(self, versions: Versions) -> bool {
        self == Self::Native || versions.protocol.max >= 3
    }

    /// Whether a helper with those versions answers when its target is silent, which memberlist
    /// does from version 4 on.
    pub fn sends_nacks(self, versions: Versions) -> bool {
        self == Self::Native || versions.protocol.max >= 4
    }

    /// Whether a member with those versions understands what version 2 of the native wire has
    /// added: broadcasts in hops, and flow control for each kind of message.
    pub fn has_version_2(self, versions: Versions) -> bool {
        self == Self::Native && versions.protocol.max >= 2
    }

    /// Whether a member with those versions understands what version 3 of the native wire has added
    /// to links: requests with a deadline by the receiver's clock, and descriptions of types.
    pub fn has_version_3(self, versions: Versions) -> bool {
        self == Self::Native && versions.protocol.max >= 3
    }

    /// Whether a member with those versions understands what version 4 of the native wire has added:
    /// [fingerprints](tagged_kind) in datagrams and broadcasts, schemas in uploads and shared states, and
    /// [trace contexts](link::TraceFrame) on links.
    pub fn has_version_4(self, versions: Versions) -> bool {
        self == Self::Native && versions.protocol.max >= 4
    }

    /// The id of a node that starts, with a random [instance](Self::has_instances) if the wire has
    /// them.
    pub fn identify(self, name: impl Into<Name>, rng: &mut impl Rng) -> NodeId {
        match self {
            Self::Native => NodeId::drawn(name, rng),
            Self::HashiCorp => NodeId::new(name, NodeId::ANY_RUN),
        }
    }
}

/// Takes the first `len` bytes of `rest`.
fn take<'a>(rest: &mut &'a [u8], len: usize) -> Result<&'a [u8], WireError> {
    rest.split_off(..len).ok_or(WireError::Truncated)
}
