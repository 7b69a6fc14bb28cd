//! The error of a request to the voters.

/// The error of a write, a read or a change of the voters. Each variant has the reason in words.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RaftError {
    /// No leader took the request in time. It has no effect, now or later, and can be repeated.
    #[error("not done: {0}")]
    Unavailable(String),
    /// The request has no effect, and the reason says what has to change first.
    #[error("refused: {0}")]
    Refused(String),
    /// The write or change may have taken effect, or may do so later. Repeat it only if twice does no harm.
    #[error("outcome unknown: {0}")]
    Unknown(String),
}

memberlist_protocol::debug_as_display!(RaftError);
