//! The error type for requests to the voters.

/// An error from a write, a read or a membership change. Each variant contains a human-readable reason.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RaftError {
    /// No leader accepted the request before the timeout. The request was not executed and never will be, so
    /// it is safe to retry.
    #[error("not executed: {0}")]
    Unavailable(String),
    /// The request was refused and had no effect. The string describes what to fix before retrying.
    #[error("refused: {0}")]
    Refused(String),
    /// The write or membership change may have taken effect, or may take effect later. Retry only if the
    /// operation is idempotent.
    #[error("outcome unknown: {0}")]
    Unknown(String),
}

memberlist_protocol::debug_as_display!(RaftError);

impl RaftError {
    /// Returns `true` if the request may have taken effect or may still do so, and `false` if it was not executed.
    ///
    /// If this returns `true`, retry only if the operation is idempotent. If it returns `false`, a retry
    /// cannot execute the operation twice, although it may fail again for the same reason.
    #[doc(alias = "retry", alias = "idempotent")]
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Unavailable(_) | Self::Refused(_) => false,
            Self::Unknown(_) => true,
        }
    }
}
