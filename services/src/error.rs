//! The errors of look-ups and registrations.

use std::sync::Arc;

use actix_memberlist::{NodeId, Stopped};

use crate::entry::Entry;

/// An error of a look-up: no actor is registered under that name for that type of messages.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotFound {
    /// Nothing is registered under that name.
    #[error("nothing is registered as {0:?}")]
    Name(String),
    /// The actors of that name handle other messages.
    #[error("{name:?} handles {others}, not {kind:?}")]
    Kind {
        /// The name.
        name: String,
        /// The KIND that was asked for.
        kind: &'static str,
        /// The KINDs that are handled under that name.
        others: String,
    },
}

actix_memberlist::debug_as_display!(NotFound);

/// The reason for which an actor was not registered.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RegisterError {
    /// The name, the pattern or the label is not valid.
    #[error("{text:?} cannot be used: {why}")]
    Text {
        /// The text.
        text: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// Another actor has claimed the name.
    #[error("the name is already registered: {0:?}")]
    Taken(Arc<Entry>),
    /// This node does not know yet who has the name: the entries of the other nodes are on their
    /// way. Wait until the registry is [ready](crate::Services::ready).
    #[error("the registry has not received the entries of its peers yet; retry later")]
    NotReady,
    /// This node does not see more than half of the members, and the claim was to be made [by
    /// majority](crate::Services::by_majority).
    #[error("this node cannot reach a quorum of the members; retry later")]
    NoMajority,
    /// The registry has no room for one more entry.
    #[error("the registry is full: its {entries} entries take {bytes} of {max} bytes")]
    Full {
        /// The number of entries.
        entries: usize,
        /// The bytes that count for them.
        bytes: usize,
        /// The most bytes that they may take.
        max: usize,
    },
    /// Another type of messages that was registered on this node has the same
    /// [`KIND`](actix_memberlist::PeerMessage::KIND) and other fields.
    #[error("{} and {} are both called {kind:?}: give one of them a KIND of its own", .types[0], .types[1])]
    SameKind {
        /// Their KIND.
        kind: &'static str,
        /// Their names, the one that was registered first in front.
        types: [&'static str; 2],
    },
    /// The actor has stopped.
    #[error("the actor has stopped")]
    ActorStopped,
    /// The node has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
    /// Another node hosts the keyed actors of this name by view and this one would by a register, or
    /// the other way round. Keys would have two actors.
    #[error(
        "{node} hosts {name:?} with another placement mode; place a name by view on all hosts, or by a register \
         on all hosts"
    )]
    OtherPromise {
        /// The name.
        name: String,
        /// The other node.
        node: NodeId,
    },
    /// The conversions of [`KeyedBuilder::migrate_from`](crate::KeyedBuilder::migrate_from) do not lead from an older
    /// state type to the type of `hand_over`.
    #[error("the migration from {from} does not end in the state type of `hand_over`")]
    Migration {
        /// The name of the older type.
        from: &'static str,
    },
}

actix_memberlist::debug_as_display!(RegisterError);

impl RegisterError {
    pub(crate) fn text(text: &str, why: &'static str) -> Self {
        Self::Text { text: text.to_owned(), why }
    }
}
