//! The error type of the session store.

use std::time::Duration;

use actix_memberlist::internal::{LogLimiter, now};
use actix_memberlist::shared_values::MissingReason;
use actix_memberlist::{NodeId, SendError, ShareError};

const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The error of a [`ClusterSessionStore`](super::ClusterSessionStore). `actix-session` gets it inside an
/// `anyhow::Error`, and `tower-sessions` gets its message. It never contains a session's key or state.
///
/// This library's middlewares respond with status 503 if another replica could serve the request, and with
/// status 500 otherwise. Errors are logged at most every ten seconds.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// The [`SessionOptions`](super::SessionOptions) are invalid.
    #[error("invalid session options: {0}")]
    Options(String),
    /// One of the shared maps or sets that hold the store's data cannot be opened.
    #[error("cannot open the session store: {0}")]
    Open(ShareError),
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
    /// This replica cannot store the session, for example because it needs over a quarter of the budget.
    #[error("cannot store the session: {0}")]
    Write(ShareError),
    /// The session has ended on all reachable replicas, but the revocations of the last hour fill their budget. A
    /// concurrent request or a partition may therefore restore the session.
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
    /// The change has reached all reachable replicas, but this replica cannot save it. Contains the reason.
    #[error("the change of the session store would not survive a restart of this replica: {0}")]
    Unsaved(String),
    /// This replica has evicted sessions that a replica with a larger budget still has, and cannot get them from there.
    /// A search for sessions also fails with this error if it cannot keep up with their changes.
    #[error(
        "this replica may have missed sessions; retry, and use the same SessionOptions::max_bytes on all replicas"
    )]
    Incomplete,
    /// A middleware cannot use the cookie key of the cluster, or a new cookie key.
    #[error(
        "the session middleware cannot follow a change of the cookie key; retry, or use ClusterSessionMiddleware"
    )]
    CookieKey,
    /// `end_where` or `end_all` has ended the sessions that this replica has, but the budget for rules is full. A session that was
    /// evicted, or is only on an unreachable replica, may therefore come back.
    #[error(
        "cannot record the rule of end_where or end_all (raise SessionOptions::max_revocation_bytes): {0}"
    )]
    Rule(ShareError),
}

impl SessionError {
    /// Converts the error of a write to one of the store's shared values.
    pub(super) fn of_write(error: ShareError) -> Self {
        match error {
            ShareError::Send(SendError::Leaving | SendError::Stopped) => Self::Stopped,
            _ => Self::Write(error),
        }
    }

    pub(super) fn of_encoding(error: serde_json::Error) -> Self {
        let error = SendError::Encode(error.to_string());
        Self::Write(error.into())
    }

    /// Returns whether another replica could serve the request.
    pub(super) fn is_specific_to_replica(&self) -> bool {
        matches!(self, Self::Unsynced | Self::Stopped | Self::Incomplete | Self::CookieKey)
    }

    /// Returns whether a session has ended on all reachable replicas although ending it has returned this error.
    pub(super) fn leaves_session_ended(&self) -> bool {
        matches!(
            self,
            Self::Revoke(_) | Self::Unsaved(_) | Self::Unconfirmed { reason: MissingReason::Full, .. }
        )
    }
}

actix_memberlist::internal::debug_as_display!(SessionError);

/// Logs failed calls to the session store, because the middleware reports them only as an HTTP status.
pub(super) struct ErrorLog {
    limiter: LogLimiter,
}

impl Default for ErrorLog {
    fn default() -> Self {
        Self { limiter: LogLimiter::new(1, LOG_INTERVAL) }
    }
}

impl ErrorLog {
    pub(super) fn log(&self, error: &SessionError) {
        if let Some(suppressed) = self.limiter.allow("failure", now()) {
            tracing::warn!(%error, failures = suppressed + 1, "a call to the session store has failed");
        }
    }
}
