//! Stream errors.

use std::io;

use memberlist_protocol::link::InvalidAck;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::state::Refusal;
use memberlist_protocol::wire::stream::StreamRejection;

use crate::network::channel::Refused as Closed;
use crate::network::fault::TlsFault;
use crate::security::revocation::Revoked;

/// The reason why a stream has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StreamError {
    #[error("timed out")]
    Timeout,
    #[error("{0}")]
    Broken(io::Error),
    #[error("{0}")]
    Wire(#[from] WireError),
    #[error("peer uses a different wire protocol version")]
    OtherWire,
    #[error("{0}")]
    Refused(Refusal),
    #[error("{0}")]
    Tls(Box<TlsFault>),
    #[error("node is busy or stopping")]
    Unserved,
    #[error("{0}")]
    Revoked(#[from] Revoked),
}

impl From<io::Error> for StreamError {
    fn from(error: io::Error) -> Self {
        let inner = error.get_ref();
        if let Some(wire) = inner.and_then(|inner| inner.downcast_ref::<WireError>()) {
            return Self::Wire(*wire);
        }
        if inner.is_some_and(|inner| inner.is::<Revoked>()) {
            return Revoked.into();
        }
        if let Some(fault) = TlsFault::of(&error) {
            return Self::Tls(Box::new(fault.clone()));
        }
        match inner.and_then(|inner| inner.downcast_ref::<Closed>()) {
            Some(Closed(why)) => Self::refused(*why),
            None => Self::Broken(error),
        }
    }
}

/// Converts an invalid acknowledgement into a stream error. An acknowledgement is invalid if it covers
/// messages that were not sent over this connection.
impl From<InvalidAck> for StreamError {
    fn from(_: InvalidAck) -> Self {
        Self::Refused(Refusal::Overtaken)
    }
}

impl StreamError {
    pub(super) fn refused(why: StreamRejection) -> Self {
        Self::Refused(match why {
            StreamRejection::Label => Refusal::Label,
            StreamRejection::Key => Refusal::Key,
        })
    }
}
