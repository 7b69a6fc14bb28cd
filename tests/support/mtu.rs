//! An MTU black hole: a path that silently drops large packets, and passes small ones.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use actix_memberlist::network::{Connection, Dialing, Endpoint, Network};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::altered_network::{Alteration, Altered};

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
        Altered(inner, self.clone())
    }

    fn drops(&self, ends: [SocketAddr; 2], len: usize) -> bool {
        let hosts = self.0.lock().expect("lock poisoned");
        len > MAX_PAYLOAD && ends.iter().any(|end| hosts.contains(&end.ip()))
    }

    fn narrow(&self, inner: Box<dyn Connection>, ends: [SocketAddr; 2]) -> Box<dyn Connection> {
        Box::new(NarrowedStream { inner, holes: self.clone(), ends, is_stalled: false })
    }
}

impl Alteration for BlackHoles {
    fn before_send(&self, datagram: &[u8], from: SocketAddr, to: SocketAddr) -> io::Result<bool> {
        Ok(!self.drops([from, to], datagram.len()))
    }

    fn after_accept(
        &self,
        stream: Box<dyn Connection>,
        from: SocketAddr,
        to: SocketAddr,
    ) -> Box<dyn Connection> {
        self.narrow(stream, [from, to])
    }

    fn dial(&self, endpoint: &dyn Endpoint, to: SocketAddr) -> Dialing {
        let dialing = endpoint.dial(to);
        let holes = self.clone();
        let ends = [endpoint.local_addr(), to];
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
