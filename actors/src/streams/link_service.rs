//! The interface by which Transport passes accepted streams of links to PeerLink.

use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use super::limits::StreamPermit;
use super::{FramedStream, StreamError};
use crate::send_queues::link::Link;

/// The service of PeerLink for Transport, which accepts all streams.
pub(crate) trait LinkService {
    /// Starts the actor of a link, unless it has one.
    fn start(self: Rc<Self>, link: Arc<Link>);

    /// Serves a connection that a peer has dialled for its link, until it ends.
    fn serve<'a>(
        &'a self,
        permit: &'a StreamPermit,
        stream: &'a mut FramedStream<'_>,
        from: SocketAddr,
    ) -> Serving<'a>;
}

/// The serving of a stream.
pub(crate) type Serving<'a> = Pin<Box<dyn Future<Output = Result<(), StreamError>> + 'a>>;
