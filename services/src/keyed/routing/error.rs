//! Errors of requests to keyed actors.

use actix_memberlist::{AskError, NodeId};

use crate::keyed::key::MAX_KEY;

/// The error returned by a request to a keyed actor.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyedError {
    /// The request was not executed and never will be, so it is safe to retry.
    #[error("not handled: {0}")]
    Never(NotHandled),
    /// The outcome is unknown: an actor may have handled the request. Retry only if the operation is
    /// idempotent.
    ///
    /// The request has timed out, the actor or its node has stopped before responding, the state could not be
    /// saved, or the result could not be sent.
    #[error("outcome unknown: {0}")]
    Unknown(AskError),
}

actix_memberlist::internal::debug_as_display!(KeyedError);

impl KeyedError {
    /// Returns `true` if an actor may have handled the request, so that a retry is safe only if the operation
    /// is idempotent. Returns `false` if the request was not executed.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }
}

/// The reason why a request was not executed. If the request was retried, this describes the last attempt.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotHandled {
    /// The key is longer than [`MAX_KEY`]. Contains its length in bytes.
    #[error("key too long: {0} bytes (max {MAX_KEY})")]
    LongKey(usize),
    /// No node hosts the actors of this name.
    #[error("no node hosts the actors of this name")]
    NoHost,
    /// The key is moving to another node, and its previous owner has not released it yet.
    #[error("the key is moving to another node; retry later")]
    Moving,
    /// The node that hosts the key is not allowed to run actors, because it could not read the lease store in
    /// time to renew its lease. The string describes why the renewal failed.
    #[error("the key's host has no lease: {0}")]
    NoLease(String),
    /// The key's host has lost contact with its peers, which may have taken over the key.
    #[error("the key's host has lost contact with its peers; retry later")]
    OutOfTouch,
    /// The actor or its host is overloaded.
    #[error("the actor or its host is overloaded; retry later")]
    Busy,
    /// The key's actor was still starting when the request expired.
    #[error("the actor is still starting")]
    Starting,
    /// The actor could not be started. Contains the error or the panic message.
    #[error("the actor could not be started: {0}")]
    Start(String),
    /// The request did not reach the key's host, or could not be decoded there.
    #[error(transparent)]
    Link(AskError),
    /// The node that hosts the key has no handler for this message type. In a rolling deploy, deploy the
    /// handler before the code that sends the message.
    #[error("{node} has no handler for {kind:?}; deploy `handles` for a new message before its callers")]
    NoHandler {
        /// The `KIND` of the message.
        kind: &'static str,
        /// The host of the key.
        node: NodeId,
    },
    /// The name of the keyed actors is invalid, so no node can host them. The string explains why the name is
    /// invalid.
    #[error("the name of the keyed actors is invalid: {0}")]
    InvalidName(&'static str),
}

actix_memberlist::internal::debug_as_display!(NotHandled);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcome_is_unknown_only_if_an_actor_may_have_handled_the_request() {
        assert!(KeyedError::Unknown(AskError::Timeout).is_outcome_unknown());
        assert!(KeyedError::Unknown(AskError::HandlerGone).is_outcome_unknown());
        assert!(!KeyedError::Never(NotHandled::Busy).is_outcome_unknown());
        let unsent = AskError::Send(actix_memberlist::SendError::Full);
        assert!(!KeyedError::Never(NotHandled::Link(unsent)).is_outcome_unknown());
    }
}
