//! A middlebox that can forget its connections, like a NAT gateway that restarts.
//!
//! A forgotten connection carries nothing, and neither end sees an error. Datagrams and new connections work.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use actix_memberlist::network::memory::MemoryNetwork;
use actix_memberlist::network::{Binding, Connection, Dialing, Endpoint, Host, Network};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// The dialling end of a connection, or `None` once the connection is forgotten.
type Slot = Mutex<Option<Box<dyn Connection>>>;

#[derive(Clone, Default)]
pub struct Middlebox(Arc<Mutex<Connections>>);

#[derive(Default)]
struct Connections {
    open: Vec<Weak<Slot>>,
    last_opened: Option<Instant>,
    /// These are kept because dropping a connection would notify its other end.
    forgotten: Vec<Box<dyn Connection>>,
}

impl Middlebox {
    pub fn in_front_of(&self, network: MemoryNetwork) -> impl Network + use<> {
        Behind { inner: network, middlebox: self.clone() }
    }

    pub fn forget_connections(&self) {
        let Connections { open, forgotten, .. } = &mut *self.0.lock().unwrap();
        for slot in open.drain(..).filter_map(|slot| slot.upgrade()) {
            forgotten.extend(slot.lock().unwrap().take());
        }
    }

    pub fn has_connection_younger_than(&self, age: Duration) -> bool {
        self.0.lock().unwrap().last_opened.is_some_and(|opened| opened.elapsed() < age)
    }

    fn track(&self, connection: Box<dyn Connection>) -> Box<dyn Connection> {
        let slot = Arc::new(Mutex::new(Some(connection)));
        let mut connections = self.0.lock().unwrap();
        connections.last_opened = Some(Instant::now());
        connections.open.push(Arc::downgrade(&slot));
        Box::new(Tracked(slot))
    }
}

/// A network or an endpoint that dials through a middlebox.
struct Behind<T> {
    inner: T,
    middlebox: Middlebox,
}

impl Network for Behind<MemoryNetwork> {
    fn bind(&self, addr: SocketAddr) -> Binding {
        let binding = self.inner.bind(addr);
        let middlebox = self.middlebox.clone();
        Box::pin(async move {
            let endpoint = Behind { inner: binding.await?, middlebox };
            Ok(Arc::new(endpoint) as Arc<dyn Endpoint>)
        })
    }

    fn host(&self) -> Host {
        self.inner.host()
    }

    fn source_address(&self, to: IpAddr) -> Option<IpAddr> {
        self.inner.source_address(to)
    }

    fn time_of_day(&self) -> SystemTime {
        self.inner.time_of_day()
    }

    fn note_start(&self, name: &str, rng_seed: u64) -> u64 {
        self.inner.note_start(name, rng_seed)
    }
}

impl Endpoint for Behind<Arc<dyn Endpoint>> {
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
        self.inner.try_send(datagram, to)
    }

    fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.inner.poll_writable(cx)
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>> {
        self.inner.poll_accept(cx)
    }

    fn dial(&self, to: SocketAddr) -> Dialing {
        let dialing = self.inner.dial(to);
        let middlebox = self.middlebox.clone();
        Box::pin(async move { Ok(middlebox.track(dialing.await?)) })
    }
}

struct Tracked(Arc<Slot>);

impl Tracked {
    fn poll_or<T>(&self, if_forgotten: T, poll: impl FnOnce(Pin<&mut Box<dyn Connection>>) -> T) -> T {
        match self.0.lock().unwrap().as_mut() {
            Some(connection) => poll(Pin::new(connection)),
            None => if_forgotten,
        }
    }
}

impl AsyncRead for Tracked {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll_or(Poll::Pending, |connection| connection.poll_read(cx, buf))
    }
}

impl AsyncWrite for Tracked {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_or(Poll::Ready(Ok(buf.len())), |connection| connection.poll_write(cx, buf))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_or(Poll::Ready(Ok(())), |connection| connection.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_or(Poll::Ready(Ok(())), |connection| connection.poll_shutdown(cx))
    }
}
