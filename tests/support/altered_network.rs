//! Wrappers that override individual calls of a network.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::SystemTime;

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
    fn before_send(&self, _datagram: &[u8], _from: SocketAddr, _to: SocketAddr) -> io::Result<bool> {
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

    /// Returns the stream to use in place of an accepted stream.
    fn after_accept(
        &self,
        stream: Box<dyn Connection>,
        _from: SocketAddr,
        _to: SocketAddr,
    ) -> Box<dyn Connection> {
        stream
    }

    /// Replaces each dial of `endpoint`.
    fn dial(&self, endpoint: &dyn Endpoint, to: SocketAddr) -> Dialing {
        endpoint.dial(to)
    }
}

/// A network that applies an [`Alteration`] to all its endpoints.
pub struct Altered<N, A>(pub N, pub A);

impl<N: Network, A: Alteration> Network for Altered<N, A> {
    fn bind(&self, addr: SocketAddr) -> Binding {
        let Self(network, alteration) = self;
        let binding = network.bind(addr);
        let alteration = alteration.clone();
        Box::pin(async move {
            let endpoint = AlteredEndpoint { inner: binding.await?, alteration };
            Ok(Arc::new(endpoint) as Arc<dyn Endpoint>)
        })
    }

    fn host(&self) -> Host {
        self.0.host()
    }

    fn source_address(&self, to: IpAddr) -> Option<IpAddr> {
        self.0.source_address(to)
    }

    fn time_of_day(&self) -> SystemTime {
        self.0.time_of_day()
    }

    fn note_start(&self, name: &str, rng_seed: u64) -> u64 {
        self.0.note_start(name, rng_seed)
    }
}

struct AlteredEndpoint<A> {
    inner: Arc<dyn Endpoint>,
    alteration: A,
}

impl<A: Alteration> Endpoint for AlteredEndpoint<A> {
    fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr()
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let readable = self.inner.poll_readable(cx);
        if self.alteration.is_readable() { Poll::Ready(Ok(())) } else { readable }
    }

    fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.alteration.before_recv()?;
        self.inner.try_recv(buf)
    }

    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        let is_allowed = self.alteration.before_send(datagram, self.local_addr(), to)?;
        if is_allowed { self.inner.try_send(datagram, to) } else { Ok(()) }
    }

    fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.inner.poll_writable(cx)
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>> {
        self.alteration.before_accept()?;
        let (stream, from) = ready!(self.inner.poll_accept(cx))?;
        let stream = self.alteration.after_accept(stream, from, self.local_addr());
        Poll::Ready(Ok((stream, self.alteration.source_of_stream(from))))
    }

    fn dial(&self, to: SocketAddr) -> Dialing {
        self.alteration.dial(&*self.inner, to)
    }
}
