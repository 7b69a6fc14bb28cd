//! Faults for tests, on any network: cuts, pauses, delay, loss, broken streams. [`Faulty`] stands between a node and its
//! network, and [`Faults`] sets the faults of its traffic. With the feature `testing` each node has one:
//! [`Cluster::faults`](crate::Cluster::faults).
//!
//! ```text
//!   node ──► Faulty ──► sockets, memory, or a network of one's own ──► the peer
//!              ▲ to: traffic from the node to the peer
//!              │ from: traffic from the peer to the node
//!           Faults
//! ```
//!
//! A fault applies to the traffic that this node sends and receives. So one handle cuts two nodes
//! off from each other, and no other node needs to take part. Peers are identified by the addresses
//! that they advertise. An accepted stream comes from an ephemeral port: its peer is unknown until
//! the node has read the peer's name. From then on the faults of that peer apply, and the node
//! handles nothing that it has read while the direction is cut.
//!
//! Chance comes from a seed, and time from tokio's clock, which a test may have paused. As long as there is no fault, a
//! packet costs one relaxed load of an atomic.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::SystemTime;

use memberlist_protocol::membership::canonical;
use tokio::time::{Sleep, sleep_until};

use crate::network::{Binding, Connection, Dialing, Endpoint, Host, Network, copy};

mod datagrams;
mod handle;
mod state;
mod stream;
#[cfg(test)]
mod tests;
mod wire;

pub use handle::{Everyone, FaultStats, Faults, NoSuchPeer, Place, Way, Whom};
use state::{Direction, FaultTable, Slot};
use stream::FaultyStream;

/// The most datagrams that are dropped in one call.
const DROPPED_PER_CALL: usize = 64;

/// A network with faults, around any other. Each node has one of its own: the faults of a peer hold for all endpoints that
/// are bound through it.
#[derive(Clone, Debug)]
pub struct Faulty<N> {
    inner: N,
    faults: Faults,
}

impl<N: Network> Faulty<N> {
    /// A network without faults so far. Chance comes from `seed`.
    pub fn new(inner: N, seed: u64) -> Self {
        Self { inner, faults: Faults::new(seed) }
    }

    /// The handle on its faults. It knows peers by their addresses only; that of a node,
    /// [`Cluster::faults`](crate::Cluster::faults), knows them by name as well.
    pub fn faults(&self) -> Faults {
        self.faults.clone()
    }
}

impl<N: Network> Network for Faulty<N> {
    fn bind(&self, addr: SocketAddr) -> Binding {
        let (binding, shared) = (self.inner.bind(addr), self.faults.shared.clone());
        Box::pin(async move {
            let inner = binding.await?;
            let slot = Arc::<Slot>::default();
            let id = shared.with(|state| state.bind(slot.clone()));
            Ok(Arc::new(FaultyEndpoint { inner, shared, slot, id, timer: Mutex::default() })
                as Arc<dyn Endpoint>)
        })
    }

    fn host(&self) -> Host {
        self.inner.host()
    }

    fn time_of_day(&self) -> SystemTime {
        self.inner.time_of_day()
    }

    fn note_start(&self, name: &str, rng_seed: u64) -> u64 {
        self.inner.note_start(name, rng_seed)
    }

    fn faults(&self) -> Option<Faults> {
        Some(self.faults())
    }
}

struct FaultyEndpoint {
    inner: Arc<dyn Endpoint>,
    shared: Arc<FaultTable>,
    slot: Arc<Slot>,
    id: u64,
    /// The time of the next datagram that is held up.
    timer: Mutex<Option<Pin<Box<Sleep>>>>,
}

impl Drop for FaultyEndpoint {
    fn drop(&mut self) {
        self.shared.with(|state| state.endpoints.remove(&self.id));
    }
}

impl FaultyEndpoint {
    fn is_calm(&self) -> bool {
        !self.shared.active.load(Relaxed)
    }

    /// Sends and delivers delayed datagrams that are due, and wakes `cx` for the next.
    fn run_late(&self, cx: &mut Context<'_>) {
        loop {
            let now = tokio::time::Instant::now();
            let (out, next) = self.shared.with(|state| state.late(self.id, now));
            for (datagram, to) in out {
                if self.inner.try_send(&datagram, to).is_err() {
                    self.shared.with(|state| state.stats.overflowed += 1);
                }
            }
            let mut timer = self.timer.lock().unwrap_or_else(PoisonError::into_inner);
            *timer = next.map(|due| Box::pin(sleep_until(due)));
            // A timer wakes the task only if it was polled before its end.
            if timer.as_mut().is_none_or(|timer| timer.as_mut().poll(cx).is_pending()) {
                return;
            }
        }
    }
}

impl Endpoint for FaultyEndpoint {
    fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr()
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_calm() {
            let ready = self.inner.poll_readable(cx);
            if ready.is_ready() {
                return ready;
            }
            self.slot.wait(Direction::From, cx);
            if self.is_calm() {
                return Poll::Pending;
            }
        }
        self.slot.wait(Direction::From, cx);
        self.run_late(cx);
        self.shared.run_lingering(cx);
        if self.shared.with(|state| state.has_ready(self.id)) {
            return Poll::Ready(Ok(()));
        }
        self.inner.poll_readable(cx)
    }

    fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        if self.is_calm() {
            return self.inner.try_recv(buf);
        }
        if let Some((datagram, from)) = self.shared.with(|state| state.take_ready(self.id)) {
            return Ok((copy(&datagram, buf), from));
        }
        for _ in 0..DROPPED_PER_CALL {
            let (len, from) = self.inner.try_recv(buf)?;
            // `poll_readable` sets the timer of a delayed one.
            if let Some(datagram) = self.shared.with(|state| state.receive(self.id, &buf[..len], from)) {
                return Ok((copy(&datagram, buf), from));
            }
        }
        Err(io::ErrorKind::WouldBlock.into())
    }

    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        if self.is_calm() {
            return self.inner.try_send(datagram, to);
        }
        let (now, is_held) = self.shared.with(|state| {
            let held = state.stats.delayed;
            let now = state.pass(self.id, Direction::To, datagram, to);
            (now, state.stats.delayed > held)
        });
        if is_held {
            self.slot.wake();
        }
        let mut sent = now.iter().map(|datagram| self.inner.try_send(datagram, to));
        let first = sent.next().unwrap_or(Ok(()));
        sent.for_each(drop);
        first
    }

    fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.inner.poll_writable(cx)
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>> {
        self.inner.poll_accept(cx).map_ok(|(stream, from)| {
            (FaultyStream::open(&self.shared, stream, None, Some(canonical(from))), from)
        })
    }

    fn dial(&self, to: SocketAddr) -> Dialing {
        let (shared, inner, peer) = (self.shared.clone(), Arc::downgrade(&self.inner), canonical(to));
        Box::pin(async move {
            shared.way_for_dial(peer, Direction::To).await;
            if shared.with(|state| state.rules(Some(peer))[Direction::To as usize].link.refuse) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            // A dial that waits keeps no address bound.
            let dialling = inner.upgrade().ok_or(io::ErrorKind::ConnectionAborted)?.dial(to);
            let dialled = dialling.await;
            // The answer, too, has to get through.
            shared.way_for_dial(peer, Direction::From).await;
            dialled.map(|stream| FaultyStream::open(&shared, stream, Some(peer), None))
        })
    }
}
