//! A network in memory, for tests: latency, loss, cuts, stopped hosts, all in tokio's (possibly paused) time
//! and all from one seed.
//!
//! A run repeats to the byte if everything on the network runs on one thread, in paused time, and
//! takes its own random numbers from a seed. tokio's timers have a resolution of one millisecond:
//! deliveries that are due within one are made at its end, in the order in which they were due.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::network::{Binding, Connection, Dialing, Endpoint, Network, copy};
use crate::supervisor::lock;
use crate::test_hooks::trace::Trace;

mod segments;
mod state;
mod stream;
mod tap;
#[cfg(test)]
mod tests;

pub use crate::network::link::{Bursts, Link};
use state::{LateReader, MemoryState, Processor};
use stream::MemoryStream;
pub use tap::{Tap, TappedDatagram, TappedStream};

/// The time that a slow processor takes for a datagram or a piece of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Work {
    /// For each one, whatever its length.
    pub each: Duration,
    /// For each of its bytes.
    pub byte: Duration,
}

impl Work {
    fn of(self, bytes: usize) -> Duration {
        self.each + self.byte * bytes as u32
    }
}

/// The counters of a network since it was made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// Datagrams sent, those included that never arrived.
    pub datagrams: u64,
    /// Bytes sent, in datagrams and in chunks.
    pub bytes: u64,
    /// Datagrams lost by chance.
    pub lost: u64,
    /// Datagrams that were sent on twice.
    pub duplicated: u64,
    /// Datagrams that met a cut.
    pub cut: u64,
    /// Datagrams that were larger than their link takes.
    pub too_large: u64,
    /// Datagrams that were changed or cut off on their way.
    pub spoilt: u64,
    /// Datagrams that were replayed.
    pub replayed: u64,
    /// Datagrams that a host could not send.
    pub unsent: u64,
    /// Pieces that broke their stream.
    pub broken: u64,
    /// Datagrams dropped because the receiver's queue was full.
    pub overflowed: u64,
    /// Streams dialled, with or without success.
    pub dials: u64,
    /// Dials refused because the address was not bound.
    pub refused: u64,
    /// Pieces written to streams.
    pub chunks: u64,
    /// Retransmissions after a time-out, of segments or dials.
    pub timeouts: u64,
}

/// A network in memory. Clones are the same network.
///
/// Faults are set for the addresses that the nodes have bound, even for streams, which a peer sees coming
/// from another port. They may be set before the address is bound. An address is taken literally: a node
/// bound to `0.0.0.0` is not reached by any other address of its host.
///
/// Everything is delivered by one task. It starts at the first `bind`, on the thread and in the actix runtime
/// that polls it, and ends when the network, its endpoints and its streams are gone. If that runtime stops
/// earlier, the next `bind` starts it anew.
#[derive(Clone)]
pub struct MemoryNetwork(Arc<MemoryShared>);

/// The time of day at which each network begins: one in 2027.
const BEGIN: Duration = Duration::from_secs(1_800_000_000);

/// The parts of a network that its clones, endpoints and streams share.
struct MemoryShared {
    begun: Instant,
    /// How far the time of day has been advanced beyond tokio's clock.
    advanced: Mutex<Duration>,
    state: Mutex<MemoryState>,
    /// Notifies the driver that something falls due before it would wake, or that the network is gone.
    earlier: Arc<Notify>,
}

impl Drop for MemoryShared {
    fn drop(&mut self) {
        self.earlier.notify_one();
    }
}

impl fmt::Debug for MemoryNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryNetwork").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

impl MemoryNetwork {
    /// A network without faults. All its random numbers come from `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(MemoryShared {
            begun: Instant::now(),
            advanced: Mutex::default(),
            state: Mutex::new(MemoryState::new(seed)),
            earlier: Arc::default(),
        }))
    }

    /// Moves the time of day forward, without affecting timers or traffic.
    pub(crate) fn advance_time_of_day(&self, duration: Duration) {
        *lock(&self.0.advanced) += duration;
    }

    /// Records into `trace`, by the addresses bound: "datagram" or "lost" and "chunk" with their bytes when
    /// they are sent, "dial", and "close" with `fin` or `reset`.
    #[must_use]
    pub fn with_trace(self, trace: Trace) -> Self {
        self.with(|state| state.trace = Some(trace));
        self
    }

    /// Records all traffic from now on in `tap`.
    pub fn tap(&self, tap: Tap) {
        self.with(|state| state.tap = Some(tap));
    }

    /// Sends a datagram with a forged source address, whether that is bound or not.
    ///
    /// # Errors
    /// As [`Endpoint::try_send`].
    pub fn forge(&self, datagram: &[u8], from: SocketAddr, to: SocketAddr) -> io::Result<()> {
        self.with(|state| state.send(datagram, from, to))
    }

    /// Sets the link of all pairs that have none of their own.
    pub fn set_default(&self, link: Link) {
        self.with(|state| {
            state.default = link;
            state.release();
        });
    }

    /// Sets the link from one address to another, in that direction only. It replaces an earlier `cut` or
    /// `mend` of the direction.
    pub fn set_link(&self, from: SocketAddr, to: SocketAddr, link: Link) {
        self.with(|state| {
            state.cuts.remove(&(from, to));
            state.links.insert((from, to), link);
            state.release_one((from, to));
        });
    }

    /// Sets the link from an address to all others, where a pair has no link of its own; `None` takes it away.
    pub fn set_outward(&self, from: SocketAddr, link: Option<Link>) {
        self.with(|state| {
            set(&mut state.outward, from, link);
            state.release();
        });
    }

    /// Sets the link from all others to an address, where neither the pair nor the sender has one of its own; `None`
    /// takes it away.
    pub fn set_inward(&self, to: SocketAddr, link: Option<Link>) {
        self.with(|state| {
            set(&mut state.inward, to, link);
            state.release();
        });
    }

    /// Cuts one direction. Datagrams that are on their way still arrive.
    pub fn cut(&self, from: SocketAddr, to: SocketAddr) {
        self.with(|state| state.cuts.insert((from, to), true));
    }

    /// Mends one direction: streams go on, and dials that are still waited for are answered.
    pub fn mend(&self, from: SocketAddr, to: SocketAddr) {
        self.with(|state| {
            state.cuts.insert((from, to), false);
            state.release_one((from, to));
        });
    }

    /// Cuts a host off from all others, whatever their links say.
    pub fn unplug(&self, addr: SocketAddr) {
        self.with(|state| state.unplugged.insert(addr));
    }

    /// Plugs a host in again, after [`Self::unplug`].
    pub fn plug_in(&self, addr: SocketAddr) {
        self.with(|state| {
            state.unplugged.remove(&addr);
            state.release();
        });
    }

    /// Cuts both directions between every address of one group and every address of the other.
    pub fn partition(&self, one: &[SocketAddr], other: &[SocketAddr]) {
        self.with(|state| {
            for &a in one {
                for &b in other {
                    state.cuts.insert((a, b), true);
                    state.cuts.insert((b, a), true);
                }
            }
        });
    }

    /// Mends all cuts, those in the links included. Loss, latency and the rest stay.
    pub fn heal(&self) {
        self.with(|state| {
            state.cuts.clear();
            state.unplugged.clear();
            state.default.cut = false;
            let links = state.links.values_mut().chain(state.outward.values_mut());
            links.chain(state.inward.values_mut()).for_each(|link| link.cut = false);
            state.release();
        });
    }

    /// Breaks every stream between two hosts, in both directions. Bytes that are on their way do
    /// not arrive.
    pub fn reset_streams(&self, one: SocketAddr, other: SocketAddr) {
        self.with(|state| state.reset_between(one, other));
    }

    /// Lets each attempt to send a datagram from `addr`, or to dial from there, fail with this
    /// error, as on a host whose interface is down. `None` ends that.
    pub fn fail_sends(&self, addr: SocketAddr, error: Option<io::ErrorKind>) {
        self.with(|state| set(&mut state.failing, addr, error));
    }

    /// Gives these hosts one slow processor: all that arrives at any of them waits until the
    /// processor has handled it, one after the other. Timers run on time.
    pub fn share_processor(&self, hosts: impl IntoIterator<Item = SocketAddr>, work: Work) {
        self.with(|state| {
            state.slow.extend(hosts.into_iter().map(|host| (host, state.processors.len())));
            state.processors.push(Processor { work, free: Instant::now() });
        });
    }

    /// Lets the process at `addr` read late, by a time in the range: datagrams, and data of streams.
    /// All else there is on time: timers, what it sends, and the kernel, which takes connections.
    /// `None` ends that for what arrives later.
    pub fn starve(&self, addr: SocketAddr, late: Option<Range<Duration>>) {
        self.with(|state| {
            let reader = late.map(|late| LateReader { late, reads: Instant::now() });
            set(&mut state.starved, addr, reader);
        });
    }

    /// Stops the process of the node at `addr`, as SIGSTOP does: none of the node's tasks runs, and
    /// its timers are late. Its kernel goes on: it takes connections, and keeps what arrives as far
    /// as there is room. The program's own actors do not stop. A node that is started there later
    /// runs.
    pub fn stop(&self, addr: SocketAddr) {
        self.with(|state| {
            if let Some(bound) = state.endpoints.get(&addr) {
                bound.process.stop();
            }
        });
    }

    /// Lets a process go on after [`Self::stop`].
    pub fn go_on(&self, addr: SocketAddr) {
        self.with(|state| {
            if let Some(bound) = state.endpoints.get(&addr) {
                state.woken.extend(bound.process.go_on());
            }
        });
    }

    /// Lets the whole host at `addr` stand still, as a virtual machine does that is moved: as
    /// [`Self::stop`], and the host is cut off, so that dials get no answer and datagrams are lost.
    pub fn freeze(&self, addr: SocketAddr) {
        self.stop(addr);
        self.unplug(addr);
    }

    /// Lets a host go on after [`Self::freeze`].
    pub fn thaw(&self, addr: SocketAddr) {
        self.plug_in(addr);
        self.go_on(addr);
    }

    /// Blocks what the process at `addr` reads and sends, and lets its timers go on, which is worse
    /// than [`Self::stop`]. Arrivals wait in its bounded queues and wake no task, nothing can be read
    /// or accepted there, and nothing can be sent: datagrams get [`io::ErrorKind::WouldBlock`],
    /// writes and dials wait. Its kernel takes connections.
    pub fn pause(&self, addr: SocketAddr) {
        self.with(|state| state.paused.insert(addr));
    }

    /// Ends a pause and wakes everything that waits at `addr`.
    pub fn resume(&self, addr: SocketAddr) {
        self.with(|state| state.resume(addr));
    }

    /// The counters so far.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.with(|state| state.stats)
    }

    /// A planted bug, to test the tests of determinism: deliveries that are due at the same time,
    /// as far as the clock can tell, are made in the order of a standard `HashMap`, which differs
    /// in each process.
    pub fn plant_hash_order(&self, on: bool) {
        self.with(|state| state.hash_order = on);
    }

    /// Acts on the state, then wakes tasks and answers dials once the lock is released, since those may call back.
    fn with<R>(&self, act: impl FnOnce(&mut MemoryState) -> R) -> R {
        let mut state = self.0.state.lock().unwrap_or_else(PoisonError::into_inner);
        let result = act(&mut state);
        let (woken, answers) = (std::mem::take(&mut state.woken), std::mem::take(&mut state.answers));
        let earlier = std::mem::take(&mut state.earlier);
        drop(state);

        if earlier {
            self.0.earlier.notify_one();
        }
        for (answer, outcome) in answers {
            // A stream whose dialler has gone is dropped, and so closed, here.
            let _ = answer.send(outcome.map(|id| MemoryStream::new(self.clone(), id, 0)));
        }
        woken.into_iter().for_each(std::task::Waker::wake);
        result
    }

    fn ensure_driver(&self) {
        if self.with(|state| std::mem::replace(&mut state.driven, true)) {
            return;
        }
        let driver = Driver { network: Arc::downgrade(&self.0), earlier: self.0.earlier.clone() };
        // The task stands for the wires between the hosts, so it belongs to no node and no
        // supervisor.
        #[allow(clippy::disallowed_methods)]
        actix_rt::spawn(driver.run());
    }
}

/// Sets the value of a host, or takes it away.
fn set<V>(of: &mut BTreeMap<SocketAddr, V>, addr: SocketAddr, value: Option<V>) {
    match value {
        Some(value) => drop(of.insert(addr, value)),
        None => drop(of.remove(&addr)),
    }
}

/// The task that delivers. It keeps no network alive.
struct Driver {
    network: Weak<MemoryShared>,
    earlier: Arc<Notify>,
}

impl Driver {
    async fn run(self) {
        while let Some(shared) = self.network.upgrade() {
            let next = MemoryNetwork(shared).with(|state| state.deliver_due(Instant::now()));
            match next {
                Some(due) => tokio::select! {
                    biased;
                    () = self.earlier.notified() => {}
                    () = tokio::time::sleep_until(due) => {}
                },
                None => self.earlier.notified().await,
            }
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if let Some(shared) = self.network.upgrade() {
            MemoryNetwork(shared).with(|state| state.driven = false);
        }
    }
}

impl Network for MemoryNetwork {
    fn bind(&self, addr: SocketAddr) -> Binding {
        let network = self.clone();
        Box::pin(async move {
            let (id, local) = network.with(|state| state.bind(addr))?;
            let endpoint = Arc::new(MemoryEndpoint { network, id, local });
            endpoint.network.ensure_driver();
            Ok(endpoint as Arc<dyn Endpoint>)
        })
    }

    /// The time of day on this network. It begins with the network and follows tokio's clock, so
    /// that a run repeats.
    fn time_of_day(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + BEGIN + self.0.begun.elapsed() + *lock(&self.0.advanced)
    }

    fn note_start(&self, name: &str, rng_seed: u64) -> u64 {
        self.with(|state| {
            let starts = state.starts.entry((name.to_owned(), rng_seed)).or_default();
            *starts += 1;
            *starts - 1
        })
    }
}

struct MemoryEndpoint {
    network: MemoryNetwork,
    id: u64,
    local: SocketAddr,
}

impl Drop for MemoryEndpoint {
    fn drop(&mut self) {
        self.network.with(|state| state.unbind(self.local, self.id));
    }
}

impl Endpoint for MemoryEndpoint {
    fn local_addr(&self) -> SocketAddr {
        self.local
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.network.with(|state| state.poll_readable(self.local, cx)).map(Ok)
    }

    fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let (datagram, from) =
            self.network.with(|state| state.receive(self.local)).ok_or(io::ErrorKind::WouldBlock)?;
        Ok((copy(&datagram, buf), from))
    }

    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.network.with(|state| state.send(datagram, self.local, to))
    }

    fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.network.with(|state| state.poll_writable(self.local, cx))
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>> {
        self.network.with(|state| state.poll_accept(self.local, cx)).map(|(id, from)| {
            let stream = MemoryStream::new(self.network.clone(), id, 1);
            Ok((Box::new(stream) as Box<dyn Connection>, from))
        })
    }

    fn dial(&self, to: SocketAddr) -> Dialing {
        let (network, id, from) = (self.network.clone(), self.id, self.local);
        Box::pin(async move {
            let (answer, answered) = oneshot::channel();
            network.with(|state| state.dial(id, from, to, answer));
            let stream = answered.await.map_err(|_| io::ErrorKind::ConnectionAborted)??;
            Ok(Box::new(stream) as Box<dyn Connection>)
        })
    }
}
