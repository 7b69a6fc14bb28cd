//! Lookup and registration errors.

use std::sync::Arc;

use actix_memberlist::{NodeId, Stopped};

use super::entry::Entry;

/// The error returned by a lookup when no actor is registered for the name and message type.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotFound {
    /// No actor is registered under the name. That is also the case while a singleton moves to another node.
    #[error("nothing is registered as {0:?}: the name has no holder")]
    Name(String),
    /// The actors registered under the name handle other message types.
    #[error("{name:?} handles {others}, not {kind:?}")]
    Kind {
        /// The requested name.
        name: String,
        /// The requested KIND.
        kind: &'static str,
        /// The KINDs of the messages that the actors with this name do handle.
        others: String,
    },
}

actix_memberlist::internal::debug_as_display!(NotFound);

/// The reason why an actor, a subscription, a singleton or a host of keyed actors could not be started.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ServicesError {
    /// The name, pattern or label is invalid.
    #[error("invalid name, pattern or label {text:?}: {why}")]
    Text {
        /// The rejected string.
        text: String,
        /// The reason why the string is invalid.
        why: &'static str,
    },
    /// Another actor has claimed the name.
    #[error("the name is already registered: {0:?}")]
    Taken(Arc<Entry>),
    /// This node has not yet received the entries of its peers, so it cannot tell whether the name is taken.
    /// Wait until the registry is [ready](crate::Services::ready).
    #[error("the registry has not received the entries of its peers yet; retry later")]
    NotReady,
    /// The claim was requested [by majority](crate::Services::by_majority), and this node cannot reach a
    /// quorum of the members.
    #[error("this node cannot reach a quorum of the members; retry later")]
    NoMajority,
    /// The registry has reached its size limit.
    #[error("the registry is full: its {entries} entries use {bytes} of {max} bytes")]
    Full {
        /// The number of entries in the registry.
        entries: usize,
        /// The total size of the registry's entries, in bytes.
        bytes: usize,
        /// The registry's size limit, in bytes.
        max: usize,
    },
    /// Another message type registered on this node has the same
    /// [`KIND`](actix_memberlist::PeerMessage::KIND) but different fields.
    #[error("{} and {} both have the KIND {kind:?}; give each type a unique KIND", .types[0], .types[1])]
    SameKind {
        /// The KIND that both message types use.
        kind: &'static str,
        /// The names of the two types, in order of registration.
        types: [&'static str; 2],
    },
    /// The actor has stopped.
    #[error("the actor has stopped")]
    ActorStopped,
    /// The node has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
    /// A peer hosts the keyed actors of this name with a different placement mode: one node uses best-effort
    /// placement and the other fenced placement. A key could then have two actors.
    #[error(
        "{node} hosts {name:?} with another placement mode; use `fenced` on all hosts of a name or \
            on none"
    )]
    #[doc(alias = "placement mode")]
    OtherPromise {
        /// The name of the keyed actors.
        name: String,
        /// The peer that uses the other placement mode.
        node: NodeId,
    },
    /// An older state type cannot be migrated. The conversions given to
    /// [`KeyedBuilder::migrate_from`](crate::KeyedBuilder::migrate_from) do not lead from that type to the
    /// state type of `hand_over`.
    #[error("the migration from {from} does not end in the state type of `hand_over`")]
    Migration {
        /// The name of the older state type that cannot be converted.
        from: &'static str,
    },
    /// The calling thread has no actix system, which [`KeyedBuilder::start`](crate::KeyedBuilder::start) needs.
    #[error("keyed actors cannot run on a thread without an actix system; use `Services::keyed_on_threads`")]
    NoActixSystem,
    /// A thread could not be started. Contains the error of the operating system.
    #[error("cannot start a thread: {0}")]
    Thread(String),
    /// [`KeyedBuilder::keep_for`](crate::KeyedBuilder::keep_for) was called for actors without a kept state.
    #[error("`keep_for` requires `keep_state` or `keep_state_with`")]
    NoKeptState,
}

actix_memberlist::internal::debug_as_display!(ServicesError);

impl ServicesError {
    pub(crate) fn text(text: &str, why: &'static str) -> Self {
        Self::Text { text: text.to_owned(), why }
    }
}
