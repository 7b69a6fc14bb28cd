//! The error type of the session store.

use std::time::Duration;

use actix_memberlist::internal::{LogLimiter, now};
use actix_memberlist::{MissingReason, NodeId, ShareError};

const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The error of a [`ClusterSessionStore`](super::ClusterSessionStore). The methods of `SessionStore` return
/// it inside an `anyhow::Error`. It never contains a session's key or state.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// The [`SessionOptions`](super::SessionOptions) are invalid.
    #[error("invalid session options: {0}")]
    Options(String),
    /// One of the shared maps or sets that hold the store's data cannot be opened.
    #[error("cannot open the session store: {0}")]
    Open(ShareError),
    /// The middleware has requested a longer TTL than the store accepts.
    #[error("the session TTL is too long: {ttl:?} (max {max:?}); raise SessionOptions::ttl")]
    TtlTooLong {
        /// The requested TTL.
        ttl: Duration,
        /// The maximum TTL that the store accepts.
        max: Duration,
    },
    /// The state of the session is too large.
    #[error(
        "the session is too large: {len} bytes (max {max}); store less, or raise SessionOptions::max_session_bytes"
    )]
    TooLarge {
        /// The size of the session's state as JSON, in bytes.
        len: usize,
        /// The maximum size of a session's state, in bytes.
        max: usize,
    },
    /// This replica cannot store the session, for example because the store is full.
    #[error("cannot store the session: {0}")]
    Write(ShareError),
    /// This replica cannot record a logout, so a concurrent update may restore the session.
    #[error("cannot record the logout (its budget is SessionOptions::max_revocation_bytes): {0}")]
    Revoke(ShareError),
    /// A reachable replica has not confirmed a change. The change continues to replicate.
    #[error("replica {replica} has not confirmed the change of a session: {reason}")]
    Unconfirmed {
        /// The first replica that has not confirmed the change.
        replica: NodeId,
        /// The reason why the replica has not confirmed the change.
        reason: MissingReason,
    },
    /// This replica has not synced with its peers, so it may be missing sessions or logouts.
    #[error("the session store has not received the sessions of its peers; check that the node has joined")]
    Unsynced,
    /// The node is leaving, has left or has stopped.
    #[error("the node of the session store has left or stopped; stop the HTTP server before the node leaves")]
    Stopped,
}

actix_memberlist::debug_as_display!(SessionError);

/// Logs failed calls to the session store, because the middleware reports them only as HTTP status 500.
pub(super) struct ErrorLog(LogLimiter);

impl Default for ErrorLog {
    fn default() -> Self {
        Self(LogLimiter::new(1, LOG_INTERVAL))
    }
}

impl ErrorLog {
    /// Converts an error into the type that `SessionStore` methods return. Also logs the error, subject to a
    /// rate limit.
    pub(super) fn report(&self, error: SessionError) -> anyhow::Error {
        if let Some(left_out) = self.0.allow("failure", now()) {
            tracing::warn!(%error, failures = left_out + 1, "a call to the session store has failed");
        }
        error.into()
    }
}
