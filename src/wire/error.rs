//! The reasons for which received bytes are dropped.

use crate::util::reasons::reasons;

reasons! {
    /// The reason why a peer's bytes are dropped. It is counted, and never shown to users.
    #[derive(thiserror::Error)]
    WireError {
        /// The first byte is that of no known protocol.
        Foreign "foreign": "the first byte is not that of this wire",
        /// The first byte is one that HashiCorp's memberlist sends.
        ForeignMemberlist "foreign_memberlist": "the first byte is one of HashiCorp memberlist's",
        /// The first byte is that of TLS, which this node does not use.
        Tls "tls": "the first byte is that of TLS",
        /// The first byte is that of another version of this wire.
        WireVersion "wire_version": "another version of this wire",
        /// The label is missing, broken, or that of another cluster.
        Label "label": "the label is not this cluster's",
        /// A flag that this version does not know.
        Flags "flags": "unknown flags",
        /// It is encrypted with a key that this node does not have.
        Sealed "sealed": "sealed with a key that this node does not have",
        /// It is not encrypted, and this node accepts only what is.
        Unsealed "unsealed": "not sealed",
        /// It does not decrypt: forged, damaged, or for another node.
        Seal "seal": "the seal does not open",
        /// An encrypted packet that was received before, or is too old to tell.
        Replayed "replayed": "received before, or too old to tell",
        /// A packet that this node has sent itself.
        Reflected "reflected": "sent by this node itself",
        /// A message that must be for one receiver came in a packet that is encrypted for all.
        Unaddressed "unaddressed": "a message of members under a seal for strangers",
        /// The checksum is wrong: the packet was damaged.
        Checksum "checksum": "the checksum is wrong",
        /// Bytes that do not decompress, or expand to more than is accepted.
        Compressed "compressed": "bad compression, or more of it than is accepted",
        /// The bytes end too early.
        Truncated "truncated": "the bytes end too early",
        /// There are more bytes behind the end.
        Trailing "trailing": "bytes are left behind the end",
        /// A packet without a message.
        Empty "empty": "there is no message in it",
        /// A kind of message or stream that this version does not know.
        Kind "kind": "unknown kind",
        /// The bytes are no message of their kind.
        Malformed "malformed": "malformed",
        /// A length that claims more memory than any honest message takes.
        Claim "claim": "claims more memory than any honest message takes",
        /// A name that is empty, too long or unprintable.
        Name "name": "bad name",
        /// Metadata, tags, or the payload of an answer, that are broken or too large.
        Meta "meta": "bad metadata or tags",
        /// A stream announces more bytes than are accepted.
        TooLong "too_long": "longer than is accepted",
    }
}

crate::debug_as_display!(WireError);
