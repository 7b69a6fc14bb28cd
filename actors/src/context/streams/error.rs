//! The ways in which a stream to or from a peer can fail.

use std::io;

use memberlist_protocol::link::InvalidAck;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::state::Refusal;
use memberlist_protocol::wire::stream::StreamRejection;

use crate::network::channel::Refused as ChannelRefusal;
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
    /// This node has closed the stream deliberately, for example because it is idle. This is not counted as a failure.
    #[error("node is busy or stopping")]
    Unserved,
    #[error("{0}")]
    Revoked(#[from] Revoked),
}

impl From<io::Error> for StreamError {
    /// Recovers the specific error that a lower layer has wrapped in an I/O error, if there is one.
    fn from(error: io::Error) -> Self {
        if let Some(wire_error) = wrapped::<WireError>(&error) {
            Self::Wire(*wire_error)
        } else if wrapped::<Revoked>(&error).is_some() {
            Self::Revoked(Revoked)
        } else if let Some(fault) = TlsFault::of(&error) {
            Self::Tls(Box::new(fault.clone()))
        } else if let Some(ChannelRefusal(rejection)) = wrapped(&error) {
            Self::refused(*rejection)
        } else {
            Self::Broken(error)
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
    pub(super) fn refused(rejection: StreamRejection) -> Self {
        match rejection {
            StreamRejection::Label => Self::Refused(Refusal::Label),
            StreamRejection::Key => Self::Refused(Refusal::Key),
        }
    }
}

/// Returns the error inside `error`, if it has the type `E`.
fn wrapped<E: std::error::Error + 'static>(error: &io::Error) -> Option<&E> {
    error.get_ref()?.downcast_ref()
}
