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
use std::task::{Context, Poll, ready};
use std::time::SystemTime;

use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::canonical;
use tokio::time::{Sleep, sleep_until};

use crate::network::{Binding, Connection, Dialing, Endpoint, Host, Network, copy_datagram};

mod datagrams;
mod handle;
mod state;
mod stream;
#[cfg(test)]
mod tests;
mod wire;

pub use handle::{Everyone, FaultStats, Faults, NoSuchPeer, Place, Way, Whom};
use state::{Direction, FaultTable, Origin, Wakers};
use stream::FaultyStream;

/// Maximum number of incoming datagrams that one `try_recv` call may drop or delay. At this limit, the call
/// returns `WouldBlock`.
const MAX_DROPPED_PER_CALL: usize = 64;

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
        let binding = self.inner.bind(addr);
        let table = self.faults.table.clone();
        Box::pin(async move {
            let inner = binding.await?;
            let wakers = Arc::<Wakers>::default();
            let id = table.with_state(|state| state.add_endpoint(wakers.clone()));
            let endpoint = FaultyEndpoint { inner, table, wakers, id, timer: Mutex::default() };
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

    fn faults(&self) -> Option<Faults> {
        Some(self.faults())
    }
}

struct FaultyEndpoint {
    inner: Arc<dyn Endpoint>,
    table: Arc<FaultTable>,
    wakers: Arc<Wakers>,
    id: u64,
    /// Fires when the next delayed datagram is due.
    timer: Mutex<Option<Pin<Box<Sleep>>>>,
}

impl Drop for FaultyEndpoint {
    fn drop(&mut self) {
        self.table.with_state(|state| state.endpoints.remove(&self.id));
    }
}

impl FaultyEndpoint {
    /// Returns whether calls can go directly to `inner`. That requires that no fault is set, and that no held-back
    /// traffic is pending.
    fn is_fault_free(&self) -> bool {
        !self.table.is_active.load(Relaxed)
    }

    /// Sends or delivers the datagrams whose delay has elapsed. Arranges for the task in `cx` to be woken
    /// when the next delay elapses.
    fn release_delayed(&self, cx: &mut Context<'_>) {
        loop {
            let now = tokio::time::Instant::now();
            let (outbound, next_due) = self.table.with_state(|state| {
                let outbound = state.release_due(self.id, now);
                (outbound, state.next_due(self.id))
            });
            for (datagram, to) in outbound {
                let result = self.inner.try_send(&datagram, to);
                if result.is_err() {
                    self.table.with_state(|state| state.stats.overflowed += 1);
                }
            }

            // A timer that has already expired will not wake the task, so the loop must handle its datagram.
            let has_expired = self.set_timer(next_due, cx);
            if !has_expired {
                return;
            }
        }
    }

    /// Sets the timer to wake the task in `cx` at `due`, or clears it. Returns true if `due` has already passed.
    fn set_timer(&self, due: Option<tokio::time::Instant>, cx: &mut Context<'_>) -> bool {
        let mut timer = lock(&self.timer);
        *timer = due.map(|due| Box::pin(sleep_until(due)));
        let Some(sleep) = timer.as_mut() else { return false };
        sleep.as_mut().poll(cx).is_ready()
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
            let polled = self.inner.poll_readable(cx);
            if polled.is_ready() {
                return polled;
            }
            // Check again, because a fault that was set before the waker was stored has not woken this task.
            self.wakers.register(Direction::Inbound, cx);
            if self.is_fault_free() {
                return Poll::Pending;
            }
        }

        // The network has no task of its own, so the reading task also moves the traffic that faults have held back.
        self.wakers.register(Direction::Inbound, cx);
        self.release_delayed(cx);
        self.table.send_lingering(cx);

        if self.table.with_state(|state| state.has_readable(self.id)) {
            return Poll::Ready(Ok(()));
        }
        self.inner.poll_readable(cx)
    }

    fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        if self.is_fault_free() {
            return self.inner.try_recv(buf);
        }

        let queued = self.table.with_state(|state| state.take_readable(self.id));
        if let Some((datagram, from)) = queued {
            return Ok((copy_datagram(&datagram, buf), from));
        }

        for _ in 0..MAX_DROPPED_PER_CALL {
            let (len, from) = self.inner.try_recv(buf)?;
            // If the datagram is delayed, `poll_readable` sets its timer.
            let immediate = self.table.with_state(|state| state.receive(self.id, &buf[..len], from));
            if let Some(datagram) = immediate {
                return Ok((copy_datagram(&datagram, buf), from));
            }
        }
        Err(io::ErrorKind::WouldBlock.into())
    }

    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        if self.is_fault_free() {
            return self.inner.try_send(datagram, to);
        }

        let (immediate, is_delayed) = self.table.with_state(|state| {
            // `apply_faults` returns only the undelayed datagrams, so the counter shows whether it has queued any.
            let delayed_before = state.stats.delayed;
            let immediate = state.apply_faults(self.id, Direction::Outbound, datagram, to);
            (immediate, state.stats.delayed > delayed_before)
        });
        if is_delayed {
            // The reading task sets the timer, in `poll_readable`.
            self.wakers.wake_both();
        }

        // The caller sent one datagram, so failures to send a duplicate or a replay are not reported.
        let Some((first, extras)) = immediate.split_first() else { return Ok(()) };
        let result = self.inner.try_send(first, to);
        for extra in extras {
            let _ = self.inner.try_send(extra, to);
        }
        result
    }

    fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.inner.poll_writable(cx)
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>> {
        let (stream, from) = ready!(self.inner.poll_accept(cx))?;
        let origin = Origin::Accepted { source: canonical(from) };
        let stream = FaultyStream::wrap(&self.table, stream, origin);
        Poll::Ready(Ok((stream, from)))
    }

    fn dial(&self, to: SocketAddr) -> Dialing {
        self.dial_and_report_source(to, Box::new(|_source| {}))
    }

    fn dial_and_report_source(
        &self,
        to: SocketAddr,
        report_source: Box<dyn FnOnce(SocketAddr) + Send>,
    ) -> Dialing {
        let table = self.table.clone();
        // The reference is weak, so that a waiting dial does not keep the address bound.
        let weak_inner = Arc::downgrade(&self.inner);
        let peer = canonical(to);
        Box::pin(async move {
            table.wait_for_dial(peer, Direction::Outbound).await;
            let is_refused =
                table.with_state(|state| state.rules(Some(peer), Direction::Outbound).link.refuse);
            if is_refused {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }

            let dialing = match weak_inner.upgrade() {
                Some(inner) => inner.dial_and_report_source(to, report_source),
                None => return Err(io::ErrorKind::ConnectionAborted.into()),
            };
            let result = dialing.await;

            // The response must also get through, even if it is a refusal.
            table.wait_for_dial(peer, Direction::Inbound).await;
            let stream = result?;
            Ok(FaultyStream::wrap(&table, stream, Origin::Dialled { peer }))
        })
    }
}
