//! The two wire formats: this library's native format, and the format of HashiCorp's memberlist. Only this
//! module depends on which format a cluster uses.
//!
//! ```text
//!   membership, probes, gossip, links  ──►  Message, State  ──►  Wire  ─┬─►  native     ─► packet, encryption, compression
//!                                                                       └─►  hashicorp  ─► packet, encryption, framing
//! ```
//!
//! | topic | modules |
//! |---|---|
//! | message types | [`message`], [`relay`], [`state`], [`link`], [`key_rotation`] |
//! | addressing of handlers | [`handler_name`] |
//! | message encoding | [`native`], [`hashicorp`] |
//! | packet envelope: label, encryption, checksum, compression | [`packet`], [`encryption`], [`compression`] |
//! | stream preamble | [`stream`] |
//! | packets over TCP | [`packet_stream`] |
//! | capabilities of each format | [`Wire`] |
//!
//! A *push/pull* is the exchange of the full membership state between two nodes. Each member of that state is
//! encoded as a [`Remembered`] record.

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
pub mod packet_stream;
mod refusal;
pub mod relay;
pub mod schema;
pub mod shared_state;
pub mod state;
pub mod stream;
pub mod tagged_kind;

#[cfg(test)]
mod golden;
#[cfg(test)]
mod tests;

pub use self::capabilities::Wire;
pub use self::error::WireError;

/// The version of the native protocol that 0.1.7 has. Every member has at least this version.
const BASELINE_VERSION: u8 = 5;

impl Wire {
    /// Encodes a message at the start of `buffer` and returns the encoded length.
    ///
    /// # Errors
    /// Returns [`DoesNotFit`] if `buffer` is too small, or if this format cannot express the message.
    pub fn encode(self, message: &Message, buffer: &mut [u8]) -> Result<usize, DoesNotFit> {
        match self {
            Self::Native => native::encode(message, buffer),
            Self::HashiCorp => {
                let bytes = hashicorp::encoded(message)?;
                let destination = buffer.get_mut(..bytes.len()).ok_or(DoesNotFit)?;
                destination.copy_from_slice(&bytes);
                Ok(bytes.len())
            }
        }
    }

    /// Encodes a message into a new buffer.
    ///
    /// # Errors
    /// Returns [`DoesNotFit`] if the encoding exceeds `max_size` bytes, or if this format cannot express the
    /// message.
    pub fn encoded(self, message: &Message, max_size: usize) -> Result<Bytes, DoesNotFit> {
        match self {
            Self::Native => native::encoded(message, max_size),
            Self::HashiCorp => {
                let bytes = hashicorp::encoded(message)?;
                if bytes.len() <= max_size { Ok(bytes.into()) } else { Err(DoesNotFit) }
            }
        }
    }

    /// Decodes a message that occupies all of `bytes`.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the message is malformed.
    pub fn decode(self, bytes: &[u8]) -> Result<Message, WireError> {
        match self {
            Self::Native => native::decode(bytes),
            Self::HashiCorp => hashicorp::decode(bytes),
        }
    }

    /// Encodes one member of a push/pull state and appends it to `out`.
    pub fn append_remembered(self, remembered: &Remembered, out: &mut Vec<u8>) {
        match self {
            Self::Native => native::encode_remembered(remembered, out),
            Self::HashiCorp => hashicorp::append_remembered(remembered, out),
        }
    }

    /// Decodes the next member entry of a push/pull state. Returns the member and the number of bytes
    /// consumed. A well-formed entry may hold values that this library cannot represent. In that case, the
    /// member is `None`.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the entry is malformed.
    pub fn decode_remembered(self, bytes: &[u8]) -> Result<(Option<Remembered>, usize), WireError> {
        match self {
            Self::Native => {
                let (member, consumed) = native::decode_remembered(bytes)?;
                Ok((Some(member), consumed))
            }
            Self::HashiCorp => hashicorp::decode_remembered(bytes),
        }
    }

    /// Encodes as many application states as fit in `max_size` bytes. Returns the encoded bytes and the keys
    /// of the states that were left out. If the wire format does not support [keyed
    /// states](Self::has_keyed_states), only the first state is encoded.
    pub fn encode_shared(self, states: Vec<(&str, Bytes)>, max_size: usize) -> (Bytes, Vec<&str>) {
        match self {
            Self::Native => shared_state::encode(&states, max_size),
            Self::HashiCorp => shared_state::bare(states, max_size),
        }
    }

    /// Converts a node's new tags and metadata to the values that peers will see in this wire format. `None`
    /// means that the value is not being changed.
    ///
    /// If the format has no separate field for [tags](Self::has_tags), the tags are stored in the metadata.
    /// Setting the tags then replaces the metadata, and vice versa.
    pub fn own_words(self, tags: Option<Tags>, meta: Option<Bytes>) -> (Option<Tags>, Option<Bytes>) {
        if self.has_tags() {
            return (tags, meta);
        }

        match (tags, meta) {
            // The tags replace the metadata only if no metadata is given, or if it is empty.
            (Some(tags), meta) if meta.as_ref().is_none_or(Bytes::is_empty) => {
                let meta = hashicorp::tags_as_meta(&tags);
                (Some(tags), Some(meta.into()))
            }
            (_, Some(meta)) => {
                let tags = hashicorp::tags_of_meta(&meta);
                (Some(tags), Some(meta))
            }
            (_, None) => (None, None),
        }
    }

    /// Returns the combined encoded size of tags and metadata, in bytes.
    pub fn words_len(self, tags: &Tags, meta: &[u8]) -> usize {
        match self {
            Self::Native => meta_len(meta, tags),
            // In this format, the metadata already contains the tags.
            Self::HashiCorp => meta.len(),
        }
    }

    /// Returns whether a member responds to pings over streams. `versions` holds the protocol versions that the
    /// member advertises. HashiCorp's memberlist supports these pings in protocol version 3 and later.
    pub fn pings_streams(self, versions: Versions) -> bool {
        self == Self::Native || versions.protocol.max >= 3
    }

    /// Returns whether a member sends a nack when an indirect probe fails. `versions` holds the protocol
    /// versions that the member advertises. HashiCorp's memberlist supports nacks in protocol version 4 and
    /// later.
    pub fn sends_nacks(self, versions: Versions) -> bool {
        self == Self::Native || versions.protocol.max >= 4
    }

    /// Returns whether a node that advertises `versions` runs a release that this node cannot work with.
    pub fn is_too_old(self, versions: Versions) -> bool {
        self == Self::Native && versions.protocol.max < BASELINE_VERSION
    }

    /// Returns whether a member that advertises `versions` runs 0.1.7.
    pub fn is_baseline(self, versions: Versions) -> bool {
        self == Self::Native && versions.protocol.max == BASELINE_VERSION
    }

    /// Creates the ID of a starting node. If the format supports instances, the ID includes a random
    /// [instance ID](Self::has_instances).
    pub fn identify(self, name: impl Into<Name>, rng: &mut impl Rng) -> NodeId {
        match self {
            Self::Native => NodeId::drawn(name, rng),
            Self::HashiCorp => NodeId::new(name, NodeId::ANY_RUN),
        }
    }
}

/// Splits off the first `len` bytes of `rest`.
#[inline]
fn take<'a>(rest: &mut &'a [u8], len: usize) -> Result<&'a [u8], WireError> {
    rest.split_off(..len).ok_or(WireError::Truncated)
}
