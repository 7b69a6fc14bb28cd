//! The reasons why a node rejects a peer's join or connection, and their codes on the wire.

use std::borrow::Cow;

use crate::membership::Name;
use crate::util::text;

/// The wire code of [`Refusal::Vetoed`].
const VETOED: u8 = 6;

/// Maximum number of characters that are kept from the reason of a peer's veto.
const MAX_REASON_CHARS: usize = 200;

/// The reason why a node rejects a peer.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The nodes have different cluster labels.
    #[error("the peer belongs to a cluster with another label")]
    Label,
    /// The nodes use different wire formats.
    #[error("the peer uses another wire protocol; set the same `wire` on both nodes")]
    Wire,
    /// The nodes, or members that their join would bring together, have incompatible protocol versions.
    #[error(
        "the nodes or their peers have incompatible protocol versions; compare their releases and delegate_version"
    )]
    Version,
    /// The nodes have different encryption keys.
    #[error("the two nodes have different keys, or only one of them has a key")]
    Key,
    /// A member with the same name is alive at another address.
    #[error("another member of that name is alive at another address")]
    NameTaken,
    /// The node was removed from the cluster.
    #[error("this node was removed from the cluster")]
    Removed,
    /// One node's address is outside the other node's allowed networks.
    #[error("one of the two addresses is outside the networks that the other node allows in cidrs_allowed")]
    Address,
    /// The connection reached a different node or instance than intended.
    #[error("the address belongs to another node, or the peer has restarted")]
    NotMe,
    /// The link already has a newer connection. This refusal is also used if the peer reports bad sequence
    /// numbers. Such numbers are either invalid or contradict the messages already exchanged over the link.
    #[error("a newer connection has replaced this connection")]
    Overtaken,
    /// The node that opened the connection is not a known member.
    #[error("the peer does not know this node as a member")]
    Stranger,
    /// The peer has reached its connection limit.
    #[error("the peer is at capacity; retry later")]
    Crowded,
    /// The application rejected the node. The string gives the reason. HashiCorp's wire protocol has no codes for
    /// refusals, so every refusal that a peer sends in that protocol has this variant.
    #[error("vetoed: {0}")]
    Vetoed(String),
    /// The named node runs a release that is too old. It is the peer, or a live member of the peer's cluster. The
    /// peer receives this refusal as [`Vetoed`](Self::Vetoed), because an old release can display only that text.
    #[error("node {} runs a release that is too old; upgrade it to 0.1.7 first", text::name(.0))]
    TooOld(Name),
}

crate::debug_as_display!(Refusal);

impl Refusal {
    /// Returns the wire code of this refusal.
    pub fn code(&self) -> u8 {
        let (code, _reason) = self.to_wire();
        code
    }

    /// Returns the refusal for a wire code.
    pub fn of_code(code: u8) -> Self {
        Self::from_wire(code, "")
    }

    /// Creates a veto from a peer's `reason`, which is shortened and stripped of control characters.
    pub(super) fn vetoed_by_peer(reason: &str) -> Self {
        let printable = reason.chars().filter(|character| !character.is_control());
        Self::Vetoed(printable.take(MAX_REASON_CHARS).collect())
    }

    /// Returns the wire code and the reason. Only a veto has a reason.
    pub(super) fn to_wire(&self) -> (u8, Cow<'_, str>) {
        let code = match self {
            Self::Label => 0,
            Self::Wire => 1,
            Self::Version => 2,
            Self::Key => 3,
            Self::NameTaken => 4,
            Self::Removed => 5,
            Self::Vetoed(reason) => return (VETOED, reason.into()),
            Self::TooOld(_) => return (VETOED, self.to_string().into()),
            Self::Address => 7,
            Self::NotMe => 8,
            Self::Overtaken => 9,
            Self::Crowded => 10,
            Self::Stranger => 11,
        };
        (code, "".into())
    }

    /// Decodes a refusal from its wire code and reason. An unknown code is decoded as `Vetoed`, with a reason
    /// that includes the code.
    pub(super) fn from_wire(code: u8, reason: &str) -> Self {
        match code {
            0 => Self::Label,
            1 => Self::Wire,
            2 => Self::Version,
            3 => Self::Key,
            4 => Self::NameTaken,
            5 => Self::Removed,
            VETOED => Self::vetoed_by_peer(reason),
            7 => Self::Address,
            8 => Self::NotMe,
            9 => Self::Overtaken,
            10 => Self::Crowded,
            11 => Self::Stranger,
            _ => Self::Vetoed(format!("refusal {code}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_known_code_decodes_to_its_refusal() {
        for code in 0..=11 {
            assert_eq!(Refusal::of_code(code).code(), code);
        }
        assert_eq!(Refusal::of_code(12), Refusal::Vetoed("refusal 12".into()));
    }
}
