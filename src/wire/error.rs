//! The reasons why received data is dropped.

use crate::util::reasons::reasons;

reasons! {
    /// The reason why data from a peer was dropped. Drops are counted by reason.
    ///
    /// With the HashiCorp format, the message is also sent to the peer as the error response to a stream.
    #[derive(thiserror::Error)]
    WireError {
        /// The first byte does not belong to a known protocol.
        Foreign "foreign": "the first byte is not that of this wire",
        /// The first byte belongs to HashiCorp's memberlist protocol.
        ForeignMemberlist "foreign_memberlist": "the first byte is one of HashiCorp memberlist's",
        /// The first byte belongs to TLS, which this node does not use.
        Tls "tls": "the first byte is that of TLS",
        /// The first byte belongs to another version of this wire format.
        WireVersion "wire_version": "another version of this wire",
        /// The label is missing, malformed, or belongs to another cluster.
        Label "label": "the label is not this cluster's",
        /// The header has a flag that this version does not support.
        Flags "flags": "unknown flags",
        /// The data is encrypted with a key that this node does not have.
        Sealed "sealed": "sealed with a key that this node does not have",
        /// The data is not encrypted, but this node requires encryption.
        Unsealed "unsealed": "not sealed",
        /// Decryption failed, because the data is forged, corrupt, or intended for another node.
        Seal "seal": "the seal does not open",
        /// An encrypted packet was already received, or is older than the replay window.
        Replayed "replayed": "received before, or too old to tell",
        /// The packet was sent by this node.
        Reflected "reflected": "sent by this node itself",
        /// A message that requires a specific receiver arrived in a packet encrypted for any receiver.
        Unaddressed "unaddressed": "a message of members under a seal for strangers",
        /// The checksum does not match, so the packet is corrupt.
        Checksum "checksum": "the checksum is wrong",
        /// The compressed data is invalid or expands beyond the limit.
        Compressed "compressed": "bad compression, or more of it than is accepted",
        /// The input ends unexpectedly.
        Truncated "truncated": "the bytes end too early",
        /// The input has trailing bytes.
        Trailing "trailing": "bytes are left behind the end",
        /// The packet contains no messages.
        Empty "empty": "there is no message in it",
        /// The message or stream kind is unknown to this version.
        Kind "kind": "unknown kind",
        /// The bytes are not a valid message of the declared kind.
        Malformed "malformed": "malformed",
        /// A declared length or nesting depth exceeds what any valid message needs.
        Claim "claim": "claims more memory than any honest message takes",
        /// A name is empty, too long or unprintable.
        Name "name": "bad name",
        /// Metadata, tags or an ack payload are invalid or too large.
        Meta "meta": "bad metadata or tags",
        /// A stream declares a length above the limit.
        TooLong "too_long": "longer than is accepted",
    }
}

crate::debug_as_display!(WireError);
