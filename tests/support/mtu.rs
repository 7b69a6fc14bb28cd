//! An MTU black hole: a path that silently drops large packets, and passes small ones.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::SystemTime;

use actix_memberlist::network::{Binding, Connection, Dialing, Endpoint, Network};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The largest payload that passes.
const MAX_PAYLOAD: usize = 1350;

/// The hosts whose large packets are dropped, in both directions. Clones share the hosts.
#[derive(Clone, Default)]
pub struct BlackHoles(Arc<Mutex<BTreeSet<IpAddr>>>);

impl BlackHoles {
    /// Begins or ends the fault of a host. A stream that has lost a packet stays stalled.
    pub fn set(&self, host: SocketAddr, is_on: bool) {
        let mut hosts = self.0.lock().expect("lock poisoned");
        if is_on {
            hosts.insert(host.ip())
        } else {
            hosts.remove(&host.ip())
        };
    }

    /// Wraps the network of one node. All nodes of a test need such a network.
    pub fn on<N: Network>(&self, inner: N) -> impl Network + use<N> {
        Narrowed { inner, holes: self.clone() }
    }

    fn drops(&self, ends: [SocketAddr; 2], len: usize) -> bool {
        let hosts = self.0.lock().expect("lock poisoned");
        len > MAX_PAYLOAD && ends.iter().any(|end| hosts.contains(&end.ip()))
    }

    fn narrow(&self, inner: Box<dyn Connection>, ends: [SocketAddr; 2]) -> Box<dyn Connection> {
        Box::new(NarrowedStream { inner, holes: self.clone(), ends, is_stalled: false })
    }
}

/// A network or an endpoint.
struct Narrowed<T> {
    inner: T,
    holes: BlackHoles,
}

impl<N: Network> Network for Narrowed<N> {
    fn bind(&self, addr: SocketAddr) -> Binding {
        let binding = self.inner.bind(addr);
        let holes = self.holes.clone();
        Box::pin(async move { Ok(Arc::new(Narrowed { inner: binding.await?, holes }) as Arc<dyn Endpoint>) })
    }

    fn time_of_day(&self) -> SystemTime {
        self.inner.time_of_day()
    }
}

impl Endpoint for Narrowed<Arc<dyn Endpoint>> {
    fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr()
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner.poll_readable(cx)
    }

    fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.inner.try_recv(buf)
    }

    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        let is_dropped = self.holes.drops([self.local_addr(), to], datagram.len());
        if is_dropped { Ok(()) } else { self.inner.try_send(datagram, to) }
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>> {
        let narrow = |(stream, from)| (self.holes.narrow(stream, [self.local_addr(), from]), from);
        self.inner.poll_accept(cx).map_ok(narrow)
    }

    fn dial(&self, to: SocketAddr) -> Dialing {
        let dialing = self.inner.dial(to);
        let holes = self.holes.clone();
        let ends = [self.local_addr(), to];
        Box::pin(async move { Ok(holes.narrow(dialing.await?, ends)) })
    }
}

struct NarrowedStream {
    inner: Box<dyn Connection>,
    holes: BlackHoles,
    ends: [SocketAddr; 2],
    /// Whether a segment was dropped. TCP delivers nothing that follows it.
    is_stalled: bool,
}

impl AsyncRead for NarrowedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for NarrowedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.is_stalled |= self.holes.drops(self.ends, buf.len());
        if self.is_stalled {
            return Poll::Ready(Ok(buf.len()));
        }
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
