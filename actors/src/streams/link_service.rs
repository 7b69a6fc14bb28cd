//! The interface through which Transport passes links and their accepted streams to PeerLink.

use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use super::limits::StreamPermit;
use super::{FramedStream, StreamError};
use crate::send_queues::link::Link;

/// The operations through which Transport works with link actors. Transport starts the actors, and hands
/// incoming link connections over to them.
pub(crate) trait LinkService {
    /// Starts a link's actor, unless it is already running.
    fn start(self: Rc<Self>, link: Arc<Link>);

    /// Serves an inbound link connection until it ends.
    fn serve<'a>(
        &'a self,
        permit: &'a StreamPermit,
        stream: &'a mut FramedStream<'_>,
        from: SocketAddr,
    ) -> Serving<'a>;
}

/// The future that serves a stream.
pub(crate) type Serving<'a> = Pin<Box<dyn Future<Output = Result<(), StreamError>> + 'a>>;
