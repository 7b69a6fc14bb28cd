//! Wrappers that override individual calls of a network.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};

use actix_memberlist::network::{Binding, Connection, Dialing, Endpoint, Host, Network};

/// Hooks that change a network's behaviour. The default methods change nothing.
pub trait Alteration: Clone + Send + Sync + 'static {
    /// Returns whether the socket reports readiness even though no datagram has arrived.
    fn is_readable(&self) -> bool {
        false
    }

    /// Runs before each datagram is read. An error is returned in place of the datagram.
    fn before_recv(&self) -> io::Result<()> {
        Ok(())
    }

    /// Runs before each datagram is sent. Returns `false` to drop the datagram.
    fn before_send(&self, _to: SocketAddr) -> io::Result<bool> {
        Ok(true)
    }

    /// Runs before each stream is accepted. An error is returned in place of the stream.
    fn before_accept(&self) -> io::Result<()> {
        Ok(())
    }

    /// Returns the address that an accepted stream appears to come from.
    fn source_of_stream(&self, from: SocketAddr) -> SocketAddr {
        from
    }

    /// Returns a connection to use instead of dialling.
    fn dialled(&self) -> Option<Box<dyn Connection>> {
        None
    }
}

/// A network that applies an [`Alteration`] to all its endpoints.
pub struct Altered<N, A>(pub N, pub A);

impl<N: Network, A: Alteration> Network for Altered<N, A> {
    fn bind(&self, addr: SocketAddr) -> Binding {
        let (inner, alteration) = (self.0.bind(addr), self.1.clone());
        Box::pin(async move { Ok(Arc::new(AlteredEndpoint(inner.await?, alteration)) as Arc<dyn Endpoint>) })
    }

    fn host(&self) -> Host {
        self.0.host()
    }

    fn source_address(&self, to: IpAddr) -> Option<IpAddr> {
        self.0.source_address(to)
    }
}

struct AlteredEndpoint<A>(Arc<dyn Endpoint>, A);

impl<A: Alteration> Endpoint for AlteredEndpoint<A> {
    fn local_addr(&self) -> SocketAddr {
        self.0.local_addr()
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let readable = self.0.poll_readable(cx);
        if self.1.is_readable() { Poll::Ready(Ok(())) } else { readable }
    }

    fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.1.before_recv()?;
        self.0.try_recv(buf)
    }

    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        if self.1.before_send(to)? { self.0.try_send(datagram, to) } else { Ok(()) }
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>> {
        match self.1.before_accept() {
            Ok(()) => self.0.poll_accept(cx).map_ok(|(stream, from)| (stream, self.1.source_of_stream(from))),
            Err(error) => Poll::Ready(Err(error)),
        }
    }

    fn dial(&self, to: SocketAddr) -> Dialing {
        match self.1.dialled() {
            Some(connection) => Box::pin(async move { Ok(connection) }),
            None => self.0.dial(to),
        }
    }
}
