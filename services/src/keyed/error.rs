//! The errors of requests to keyed actors.

use actix_memberlist::{AskError, NodeId};

use super::key::MAX_KEY;

/// The error of a request to a keyed actor.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyedError {
    /// No actor has begun the request, and none will. It can be repeated.
    #[error("not handled: {0}")]
    Never(NotHandled),
    /// An actor may have handled the request. Repeat it only if twice does no harm.
    #[error("outcome unknown: {0}")]
    Unknown(AskError),
}

actix_memberlist::debug_as_display!(KeyedError);

/// The reason why a request has surely not been handled. Of a request that was tried several times,
/// it is that of the last try.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotHandled {
    /// The key is too long, with its length in bytes.
    #[error("the key has {0} bytes; at most {MAX_KEY} are allowed")]
    LongKey(usize),
    /// No node hosts the actors of this name.
    #[error("no node hosts the actors of this name")]
    NoHost,
    /// The key is on its way to another node, whose former owner has not released it yet.
    #[error("the key is moving to another node; retry later")]
    Moving,
    /// The node of the key has no lease, with the reason: it could not read the register in time.
    #[error("the node of the key has no lease: {0}")]
    NoLease(String),
    /// The node of the key has not heard from the others lately, which may have taken the key.
    #[error("the key's host has lost contact with its peers; retry later")]
    OutOfTouch,
    /// The actor or its node had too much to do.
    #[error("the actor or its host is overloaded; retry later")]
    Busy,
    /// The actor was still being started.
    #[error("the actor is still being started")]
    Starting,
    /// The actor could not be started, with its error or the message of its panic.
    #[error("the actor could not be started: {0}")]
    Start(String),
    /// The request did not reach the actor's node, or cannot be read there.
    #[error(transparent)]
    Link(AskError),
    /// The host of the key does not handle this message type. In a rolling deploy, release the handler before its callers.
    #[error("{node} has no handler for {kind:?}; deploy `handles` for a new message before its callers")]
    NoHandler {
        /// The KIND of the message.
        kind: &'static str,
        /// The host of the key.
        node: NodeId,
    },
    /// No node can host actors of this name, with the reason.
    #[error("the name of the keyed actors is invalid: {0}")]
    InvalidName(&'static str),
}

actix_memberlist::debug_as_display!(NotHandled);
