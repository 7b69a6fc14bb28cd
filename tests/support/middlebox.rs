//! A middlebox that can forget its connections, like a NAT gateway that restarts.
//!
//! A forgotten connection carries nothing, and neither end sees an error. Datagrams and new connections work.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use actix_memberlist::network::memory::MemoryNetwork;
use actix_memberlist::network::{Connection, Dialing, Endpoint, Network};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::altered_network::{Alteration, Altered};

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
        Altered(network, self.clone())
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

impl Alteration for Middlebox {
    fn dial(&self, endpoint: &dyn Endpoint, to: SocketAddr) -> Dialing {
        let dialing = endpoint.dial(to);
        let middlebox = self.clone();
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
