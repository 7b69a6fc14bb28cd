//! TLS failures of a stream. Each failure is wrapped in an [`io::Error`], and code that uses the stream can
//! downcast the error to recover it.

use std::io;
use std::net::SocketAddr;

/// A TLS failure on a stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{kind}")]
pub(crate) struct TlsFault {
    /// The address of the peer.
    pub(crate) peer: SocketAddr,
    pub(crate) kind: TlsFaultKind,
    /// True if the TLS handshake failed and the stream must be drained before it is closed. Without draining,
    /// the peer might not receive the TLS alert.
    pub(crate) must_drain: bool,
}

/// The kind of a TLS failure.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[cfg_attr(not(feature = "tls"), expect(dead_code, reason = "only constructed with the `tls` feature"))]
pub(crate) enum TlsFaultKind {
    #[error("the peer does not use TLS, but this node requires it; configure TLS on every node")]
    NoTls,
    #[error("the peer's certificate was rejected: {0}")]
    Certificate(String),
    #[error("the peer sent a TLS alert: {0}")]
    Alert(String),
    #[error("the peer closed the stream without a TLS close_notify; data may be truncated")]
    Truncated,
    #[error("TLS protocol error: {0}")]
    Broken(String),
}

impl TlsFault {
    /// Returns the TLS failure that `error` wraps, if any.
    pub(crate) fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}
