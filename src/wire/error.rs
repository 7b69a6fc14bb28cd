//! The reasons why received data is dropped.

use crate::util::reasons::reasons;

reasons! {
    /// The reason why data from a peer was dropped. Drops are counted by reason.
    ///
    /// With the HashiCorp format, if the data arrived on a stream, the error message is also sent back to the
    /// peer.
    #[derive(thiserror::Error)]
    WireError {
        /// The first byte does not match any known protocol.
        Foreign "foreign": "unknown protocol",
        /// The first byte indicates HashiCorp's memberlist protocol.
        ForeignMemberlist "foreign_memberlist": "unexpected HashiCorp memberlist traffic",
        /// The first byte indicates TLS, which this node does not use.
        Tls "tls": "unexpected TLS traffic",
        /// The first byte indicates another version of this wire format.
        WireVersion "wire_version": "unsupported wire format version",
        /// The label is missing, malformed, or belongs to another cluster.
        Label "label": "cluster label mismatch",
        /// The header has a flag that this version does not support.
        Flags "flags": "unknown flags",
        /// The data is encrypted with a key that this node does not have.
        Sealed "sealed": "encrypted with an unknown key",
        /// The data is not encrypted, but this node requires encryption.
        Unsealed "unsealed": "not encrypted",
        /// Decryption failed, because the data is forged, corrupt, or intended for another node.
        Seal "seal": "decryption failed",
        /// An encrypted packet was already received, or is older than the replay window.
        Replayed "replayed": "replayed, or older than the replay window",
        /// The packet was sent by this node.
        Reflected "reflected": "sent by this node",
        /// The message arrived in a packet that any node with the key can decrypt. This kind of message is
        /// valid only in a packet that is encrypted for one specific receiver.
        Unaddressed "unaddressed": "member-only message in a packet not addressed to this node",
        /// The checksum does not match, so the packet is corrupt.
        Checksum "checksum": "checksum mismatch",
        /// The compressed data is invalid or expands beyond the limit.
        Compressed "compressed": "compressed data is invalid or expands beyond the limit",
        /// The input ends unexpectedly.
        Truncated "truncated": "unexpected end of input",
        /// The input has trailing bytes.
        Trailing "trailing": "trailing bytes",
        /// The packet contains no messages.
        Empty "empty": "empty packet or message",
        /// The message or stream kind is unknown to this version.
        Kind "kind": "unknown kind",
        /// The bytes are not a valid message of the declared kind.
        Malformed "malformed": "malformed",
        /// The input declares a length or nesting depth that is larger than any valid message needs.
        Claim "claim": "declared size exceeds the decoding limit",
        /// A name is empty, too long or unprintable.
        Name "name": "invalid name",
        /// Metadata, tags or an ack payload are invalid or too large.
        Meta "meta": "invalid metadata or tags",
        /// A stream declares a length above the limit.
        TooLong "too_long": "length exceeds the limit",
    }
}

crate::debug_as_display!(WireError);
