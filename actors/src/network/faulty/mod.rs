//! Fault injection for tests on any network: partitions, pauses, delay, loss and broken streams.
//!
//! [`Faulty`] wraps a node's network, and a [`Faults`] handle controls the faults. With the feature
//! `testing`, every node has such a handle: [`Cluster::faults`](crate::Cluster::faults).
//!
//! ```text
//!   node ──► Faulty ──► sockets, memory, or a custom network ──► the peer
//!              ▲ to: traffic from the node to the peer
//!              │ from: traffic from the peer to the node
//!           Faults
//! ```
//!
//! Faults apply to both the outgoing and the incoming traffic of a node, so a single handle can partition two
//! nodes from each other.
//!
//! Peers are identified by their advertised addresses. An accepted stream comes from an ephemeral port, so
//! its peer is unknown until the node has read the peer's name. From then on, the faults of that peer apply.
//! While the incoming direction is cut, the node does not process the bytes that it has already read.
//!
//! Randomness is seeded, and time comes from tokio's clock, which a test may pause. While no fault is set,
//! the overhead is one relaxed atomic load per packet.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::SystemTime;

use memberlist_protocol::internal::lock;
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
use state::{Direction, FaultTable, Wakers};
use stream::FaultyStream;

/// Maximum number of incoming datagrams that one `try_recv` call may drop or delay. At this limit, the call
/// returns `WouldBlock`.
const DROPPED_PER_CALL: usize = 64;

/// A wrapper that injects faults into another network.
///
/// Give each node its own wrapper, because the faults apply to all endpoints that are bound through it.
#[derive(Clone, Debug)]
pub struct Faulty<N> {
    inner: N,
    faults: Faults,
}

impl<N: Network> Faulty<N> {
    /// Wraps `inner`, initially without faults. `seed` seeds the random number generator.
    pub fn new(inner: N, seed: u64) -> Self {
        Self { inner, faults: Faults::new(seed) }
    }

    /// Returns the handle that controls the faults. This handle identifies peers only by address. Use
    /// [`Cluster::faults`](crate::Cluster::faults) to identify peers by name.
    pub fn faults(&self) -> Faults {
        self.faults.clone()
    }
}

impl<N: Network> Network for Faulty<N> {
    fn bind(&self, addr: SocketAddr) -> Binding {
        let (binding, shared) = (self.inner.bind(addr), self.faults.shared.clone());
        Box::pin(async move {
            let inner = binding.await?;
            let slot = Arc::<Wakers>::default();
            let id = shared.with(|state| state.bind(slot.clone()));
            Ok(Arc::new(FaultyEndpoint { inner, shared, slot, id, timer: Mutex::default() })
                as Arc<dyn Endpoint>)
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

    fn faults(&self) -> Option<Faults> {
        Some(self.faults())
    }
}

struct FaultyEndpoint {
    inner: Arc<dyn Endpoint>,
    shared: Arc<FaultTable>,
    slot: Arc<Wakers>,
    id: u64,
    /// Fires when the next delayed datagram is due.
    timer: Mutex<Option<Pin<Box<Sleep>>>>,
}

impl Drop for FaultyEndpoint {
    fn drop(&mut self) {
        self.shared.with(|state| state.endpoints.remove(&self.id));
    }
}

impl FaultyEndpoint {
    fn is_fault_free(&self) -> bool {
        !self.shared.active.load(Relaxed)
    }

    /// Sends or delivers the datagrams whose delay has elapsed. Arranges for the task in `cx` to be woken
    /// when the next delay elapses.
    fn run_delayed(&self, cx: &mut Context<'_>) {
        loop {
            let now = tokio::time::Instant::now();
            let (out, next) = self.shared.with(|state| state.late(self.id, now));
            for (datagram, to) in out {
                if self.inner.try_send(&datagram, to).is_err() {
                    self.shared.with(|state| state.stats.overflowed += 1);
                }
            }
            let mut timer = lock(&self.timer);
            *timer = next.map(|due| Box::pin(sleep_until(due)));
            // A timer wakes the task only if it was polled before it expired.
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

    fn has_movable_streams(&self) -> bool {
        self.inner.has_movable_streams()
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_fault_free() {
            let ready = self.inner.poll_readable(cx);
            if ready.is_ready() {
                return ready;
            }
            self.slot.wait(Direction::From, cx);
            if self.is_fault_free() {
                return Poll::Pending;
            }
        }
        self.slot.wait(Direction::From, cx);
        self.run_delayed(cx);
        self.shared.run_lingering(cx);
        if self.shared.with(|state| state.has_ready(self.id)) {
            return Poll::Ready(Ok(()));
        }
        self.inner.poll_readable(cx)
    }

    fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        if self.is_fault_free() {
            return self.inner.try_recv(buf);
        }
        if let Some((datagram, from)) = self.shared.with(|state| state.take_ready(self.id)) {
            return Ok((copy(&datagram, buf), from));
        }
        for _ in 0..DROPPED_PER_CALL {
            let (len, from) = self.inner.try_recv(buf)?;
            // If the datagram is delayed, `poll_readable` sets its timer.
            if let Some(datagram) = self.shared.with(|state| state.receive(self.id, &buf[..len], from)) {
                return Ok((copy(&datagram, buf), from));
            }
        }
        Err(io::ErrorKind::WouldBlock.into())
    }

    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        if self.is_fault_free() {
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
        self.dial_and_report_source(to, Box::new(drop))
    }

    fn dial_and_report_source(&self, to: SocketAddr, source: Box<dyn FnOnce(SocketAddr) + Send>) -> Dialing {
        let (shared, inner, peer) = (self.shared.clone(), Arc::downgrade(&self.inner), canonical(to));
        Box::pin(async move {
            shared.wait_for_dial(peer, Direction::To).await;
            if shared.with(|state| state.rules(Some(peer))[Direction::To as usize].link.refuse) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            // The reference is weak, so that a waiting dial does not keep the address bound.
            let dialling =
                inner.upgrade().ok_or(io::ErrorKind::ConnectionAborted)?.dial_and_report_source(to, source);
            let dialled = dialling.await;
            // The response must also get through.
            shared.wait_for_dial(peer, Direction::From).await;
            dialled.map(|stream| FaultyStream::open(&shared, stream, Some(peer), None))
        })
    }
}
