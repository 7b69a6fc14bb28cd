//! The reasons for which a node refuses another one.

/// The reason for which a node refuses another one.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The labels differ.
    #[error("the peer belongs to a cluster with another label")]
    Label,
    /// The wires differ.
    #[error("the peer uses another wire protocol; set the same `wire` on both nodes")]
    Wire,
    /// Neither understands the versions that the other one speaks.
    #[error("the nodes have incompatible protocol versions; compare their releases and delegate_version")]
    Version,
    /// The keys differ.
    #[error("the two nodes have different keys, or only one of them has any")]
    Key,
    /// Another node has that name, at another address.
    #[error("another member of that name is alive at another address")]
    NameTaken,
    /// The node was removed from the cluster.
    #[error("this node was removed from the cluster")]
    Removed,
    /// One node's address is outside the networks that the other one allows.
    #[error("one of the two addresses is outside the networks that the other node allows")]
    Address,
    /// This is another node, or another instance of it.
    #[error("the address belongs to another node, or the peer has restarted")]
    NotMe,
    /// The link has a later connection already, or what the dialling node says about the link
    /// cannot be right.
    #[error("a newer connection has replaced this connection")]
    Overtaken,
    /// The dialling node is not known as a member.
    #[error("the peer does not know this node as a member")]
    Stranger,
    /// There is no room for another connection.
    #[error("the peer is at capacity; retry later")]
    Crowded,
    /// The application refused.
    #[error("vetoed: {0}")]
    Vetoed(String),
}

crate::debug_as_display!(Refusal);

impl Refusal {
    /// The code of a refusal that needs no text.
    pub fn code(&self) -> u8 {
        self.to_wire().0
    }

    /// The refusal with that code.
    pub fn of_code(code: u8) -> Self {
        Self::from_wire(code, "")
    }

    pub(super) fn to_wire(&self) -> (u8, &str) {
        match self {
            Self::Label => (0, ""),
            Self::Wire => (1, ""),
            Self::Version => (2, ""),
            Self::Key => (3, ""),
            Self::NameTaken => (4, ""),
            Self::Removed => (5, ""),
            Self::Vetoed(text) => (6, text),
            Self::Address => (7, ""),
            Self::NotMe => (8, ""),
            Self::Overtaken => (9, ""),
            Self::Crowded => (10, ""),
            Self::Stranger => (11, ""),
        }
    }

    /// Reads a refusal. One of a later version is kept as a text with its number.
    pub(super) fn from_wire(code: u8, text: &str) -> Self {
        match code {
            0 => Self::Label,
            1 => Self::Wire,
            2 => Self::Version,
            3 => Self::Key,
            4 => Self::NameTaken,
            5 => Self::Removed,
            6 => Self::Vetoed(text.chars().filter(|c| !c.is_control()).take(200).collect()),
            7 => Self::Address,
            8 => Self::NotMe,
            9 => Self::Overtaken,
            10 => Self::Crowded,
            11 => Self::Stranger,
            _ => Self::Vetoed(format!("refusal {code}")),
        }
    }
}
