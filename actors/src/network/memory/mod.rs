//! An in-memory network for tests, with simulated latency, loss, partitions, paused hosts, firewalls and
//! proxies.
//!
//! The network uses tokio's clock, which may be paused, and draws all random numbers from one seed. A run is
//! reproducible byte for byte if all nodes run on one thread, time is paused, and all other randomness is
//! seeded too.
//!
//! Tokio's timers have a resolution of one millisecond. Deliveries that are due within the same millisecond
//! happen at the end of that millisecond, in order of their due times.
//!
//! To test an application, use a `TestCluster`, which has such a network. Create the network yourself only if
//! a test must build its own nodes:
//!
//! ```
//! use std::net::SocketAddr;
//! use std::time::Duration;
//!
//! use actix::{Arbiter, System};
//! use actix_memberlist::network::memory::MemoryNetwork;
//! use actix_memberlist::prelude::*;
//!
//! async fn start_node(network: &MemoryNetwork, index: u8) -> Cluster {
//!     Cluster::builder(format!("n{index}"))
//!         .config(Config::lan())
//!         .network(network.clone())
//!         .plaintext()
//!         .bind_addr(SocketAddr::from(([10, 0, 0, index], 7946)))
//!         .arbiter(Arbiter::current())
//!         .rng_seed(index.into())
//!         .start()
//!         .await
//!         .expect("the node should start")
//! }
//!
//! fn paused_runtime() -> tokio::runtime::Runtime {
//!     tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
//! }
//!
//! fn unplugged_host_is_declared_dead() {
//!     System::with_tokio_rt(paused_runtime).block_on(async {
//!         let network = MemoryNetwork::new(42);
//!         let a = start_node(&network, 1).await;
//!         let b = start_node(&network, 2).await;
//!         let c = start_node(&network, 3).await;
//!         for node in [&b, &c] {
//!             node.join(&["10.0.0.1"]).await.expect("the node should join");
//!         }
//!         let timeout = Duration::from_secs(60);
//!         assert!(a.ready(Until::Members(3), timeout).await.unwrap());
//!
//!         network.unplug(c.view().local().addr);
//!
//!         let has_dead_member = |view: &View| view.count(MemberState::Dead) == 1;
//!         assert!(a.ready(has_dead_member, timeout).await.unwrap());
//!     });
//! }
//! # unplugged_host_is_declared_dead();
//! ```
//!
//! [`MemoryNetwork`] can drop, delay and block the traffic between any two addresses. It can also simulate
//! faults of a whole host:
//!
//! | Fault and its reversal | Simulates |
//! |---|---|
//! | `stop`, `continue_process` | a process that is suspended with SIGSTOP |
//! | `freeze`, `thaw` | a virtual machine during a migration |
//! | `unplug`, `plug_in` | a running host behind a failed switch |
//! | `starve` | a process that is short of CPU time, and reads its traffic late |
//! | `pause`, `resume` | a process whose timers run, but which cannot read or send |
//!
//! If no node is running at an address, the simulated network refuses connections to that address.
//!
//! If you wrap `MemoryNetwork` in your own `Network`, forward `Network::note_start`. Otherwise, a node that
//! restarts with the same `rng_seed` does not become a new instance.
//!
//! # Firewalls and proxies
//!
//! These methods put a middlebox in front of one host. `heal` does not remove middleboxes; pass `None` or
//! `false` instead.
//!
//! | Method | New connections, in both directions | Open connections | Datagrams |
//! |---|---|---|---|
//! | `set_firewall` with `Firewall::Icmp` | Fail with `HostUnreachable` | Stall | Dropped |
//! | `set_firewall` with `Firewall::TcpReset` | Refused | Reset when either end writes or closes | Dropped |
//! | `set_udp_blocked` | Not affected | Not affected | Dropped |
//! | `set_sidecar` with `Sidecar::Running` | Always accepted by the proxy | Not affected | Not affected |
//! | `set_sidecar` with `Sidecar::Stopped` | Refused | Closed with a FIN | Not affected |
//! | `set_idle_timeout` | Not affected | Reset when idle for the given time | Not affected |
//!
//! The sidecar imitates a service-mesh proxy such as Istio's, but has no connect timeout, retries or mutual
//! TLS.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use memberlist_protocol::internal::{SortedMap, lock};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::network::{Binding, Connection, Dialing, Endpoint, Network, copy};
use crate::test_hooks::trace::Trace;

mod middleboxes;
mod segments;
mod state;
mod stream;
mod tap;
#[cfg(test)]
mod tests;

pub use crate::network::link::{Bursts, Link};
pub use middleboxes::{Firewall, Sidecar};
use state::{LateReader, MemoryState, Processor};
use stream::MemoryStream;
pub use tap::{Tap, TappedDatagram, TappedStream};

/// The time that a simulated slow CPU needs to process one datagram or stream chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Work {
    /// The fixed processing time per datagram or stream chunk.
    pub each: Duration,
    /// The additional processing time per byte.
    pub byte: Duration,
}

impl Work {
    fn of(self, bytes: usize) -> Duration {
        self.each + self.byte * bytes as u32
    }
}

/// Traffic counters since the network was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// Datagrams sent, including datagrams that never arrived.
    pub datagrams: u64,
    /// Bytes sent in datagrams and stream chunks.
    pub bytes: u64,
    /// Datagrams dropped by random loss.
    pub lost: u64,
    /// Datagrams that were duplicated.
    pub duplicated: u64,
    /// Datagrams dropped because of a partition.
    pub cut: u64,
    /// Datagrams dropped because they exceeded [`Link::largest`].
    pub too_large: u64,
    /// Datagrams that were corrupted or truncated.
    pub spoilt: u64,
    /// Datagrams that were replayed.
    pub replayed: u64,
    /// Datagrams that could not be sent because of [`MemoryNetwork::fail_sends`].
    pub unsent: u64,
    /// Datagrams dropped by a [`Firewall`] or by [`MemoryNetwork::set_udp_blocked`].
    pub blocked: u64,
    /// Streams reset by [`Link::reset`], [`MemoryNetwork::reset_streams`], a [`Firewall`] or an idle timeout.
    pub broken: u64,
    /// Datagrams dropped because the receiver's queue was full.
    pub overflowed: u64,
    /// Dial attempts, whether or not they succeeded.
    pub dials: u64,
    /// The number of connection attempts that were refused. An attempt is refused if no endpoint is bound to
    /// the target address. It is also refused if the link's `refuse` fault is set.
    pub refused: u64,
    /// Connection attempts that a [`Firewall`] or a stopped [`Sidecar`] rejected.
    pub rejected: u64,
    /// Chunks written to streams.
    pub chunks: u64,
    /// The number of retransmission timeouts that occurred for stream segments and connection attempts.
    pub timeouts: u64,
}

/// An in-memory network. Clones refer to the same network.
///
/// Faults are set on the addresses that nodes bind, and may be set before an address is bound. They also
/// apply to streams, although a peer sees a stream coming from an ephemeral port. Addresses are matched
/// literally, so a node bound to `0.0.0.0` is not reachable at any other address.
///
/// When a stream is dropped or its endpoint is unbound, the peer receives a FIN. If the stream has unread
/// data or was never accepted, the peer receives a reset instead, as it would from a kernel.
///
/// A single task delivers all traffic. The first `bind` spawns the task on the thread and actix runtime that
/// poll the `bind` future. The task exits when the network, its endpoints and its streams have been dropped.
/// If the runtime stops earlier, the next `bind` spawns the task again.
#[derive(Clone)]
pub struct MemoryNetwork(Arc<MemoryShared>);

/// The initial wall-clock time of every in-memory network, as a duration since the Unix epoch. The date is in
/// January 2027.
const START_TIME: Duration = Duration::from_secs(1_800_000_000);

/// The state shared by a network's clones, endpoints and streams.
struct MemoryShared {
    begun: Instant,
    /// How far the simulated wall clock has been moved ahead of tokio's clock.
    advanced: Mutex<Duration>,
    state: Mutex<MemoryState>,
    /// Wakes the delivery task when a new packet is due before the task's scheduled wake-up. Also wakes the
    /// task when the network is dropped.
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
    /// Creates a network without faults. All random numbers are derived from `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(MemoryShared {
            begun: Instant::now(),
            advanced: Mutex::default(),
            state: Mutex::new(MemoryState::new(seed)),
            earlier: Arc::default(),
        }))
    }

    /// Advances the wall clock without affecting timers or traffic.
    pub(crate) fn advance_time_of_day(&self, duration: Duration) {
        *lock(&self.0.advanced) += duration;
    }

    /// Records the network's traffic in `trace`. Each event identifies hosts by their bound addresses.
    ///
    /// The event kinds are `datagram`, `lost`, `chunk`, `dial` and `close`. The first three are recorded at
    /// send time and include the bytes sent. A `close` event specifies either `fin` or `reset`.
    #[must_use]
    pub fn with_trace(self, trace: Trace) -> Self {
        self.with(|state| state.trace = Some(trace));
        self
    }

    /// Records all subsequent traffic in `tap`.
    pub fn tap(&self, tap: Tap) {
        self.with(|state| state.tap = Some(tap));
    }

    /// Sends a datagram with a forged source address, which does not need to be bound.
    ///
    /// # Errors
    /// Returns the same errors as [`Endpoint::try_send`].
    pub fn forge(&self, datagram: &[u8], from: SocketAddr, to: SocketAddr) -> io::Result<()> {
        self.with(|state| state.send(datagram, from, to))
    }

    /// Sets the default link conditions. They apply to every pair of addresses for which no more specific
    /// conditions are set.
    pub fn set_default(&self, link: Link) {
        self.with(|state| {
            state.default = link;
            state.release();
        });
    }

    /// Sets the link conditions for traffic from `from` to `to`, in that direction only. Overrides any
    /// earlier call to `cut` or `heal_link` for that direction.
    pub fn set_link(&self, from: SocketAddr, to: SocketAddr, link: Link) {
        self.with(|state| {
            state.cuts.remove(&(from, to));
            state.links.insert((from, to), link);
            state.release_one((from, to));
        });
    }

    /// Sets the link conditions for all traffic sent by `from`. Conditions set with
    /// [`set_link`](Self::set_link) take precedence. `None` removes the setting.
    pub fn set_outward(&self, from: SocketAddr, link: Option<Link>) {
        self.with(|state| {
            set(&mut state.outward, from, link);
            state.release();
        });
    }

    /// Sets the link conditions for all traffic sent to `to`. Conditions set with
    /// [`set_link`](Self::set_link) or [`set_outward`](Self::set_outward) take precedence. `None` removes the
    /// setting.
    pub fn set_inward(&self, to: SocketAddr, link: Option<Link>) {
        self.with(|state| {
            set(&mut state.inward, to, link);
            state.release();
        });
    }

    /// Blocks traffic from `from` to `to`, creating a one-way partition. Datagrams that are already in flight
    /// still arrive.
    pub fn cut(&self, from: SocketAddr, to: SocketAddr) {
        self.with(|state| state.cuts.insert((from, to), true));
    }

    /// Heals the partition from `from` to `to`. Stalled streams resume, and pending dials complete.
    pub fn heal_link(&self, from: SocketAddr, to: SocketAddr) {
        self.with(|state| {
            state.cuts.insert((from, to), false);
            state.release_one((from, to));
        });
    }

    /// Isolates a host from all other hosts, regardless of their link settings.
    pub fn unplug(&self, addr: SocketAddr) {
        self.with(|state| state.unplugged.insert(addr));
    }

    /// Reconnects a host after [`Self::unplug`].
    pub fn plug_in(&self, addr: SocketAddr) {
        self.with(|state| {
            state.unplugged.remove(&addr);
            state.release();
        });
    }

    /// Blocks traffic in both directions between every address in `one` and every address in `other`.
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

    /// Heals all partitions. This also reconnects unplugged hosts, and unblocks links on which [`Link::cut`]
    /// is set. Loss, latency and other faults remain.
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

    /// Resets every stream between two hosts. Bytes in flight are lost.
    pub fn reset_streams(&self, one: SocketAddr, other: SocketAddr) {
        self.with(|state| state.reset_between(one, other));
    }

    /// Makes every datagram send and every dial from `addr` fail with `error`, as if the host's interface
    /// were down. `None` removes the fault.
    pub fn fail_sends(&self, addr: SocketAddr, error: Option<io::ErrorKind>) {
        self.with(|state| set(&mut state.failing, addr, error));
    }

    /// Makes `hosts` share one slow CPU. All traffic that arrives at these hosts is processed sequentially,
    /// at the cost given by `work`. Timers still fire on time.
    pub fn share_processor(&self, hosts: impl IntoIterator<Item = SocketAddr>, work: Work) {
        self.with(|state| {
            state.slow.extend(hosts.into_iter().map(|host| (host, state.processors.len())));
            state.processors.push(Processor { work, free: Instant::now() });
        });
    }

    /// Simulates a CPU-starved process at `addr`. The process reads incoming datagrams and stream data only
    /// after a random delay in the range `late`.
    ///
    /// Timers, outgoing traffic and the kernel's acceptance of connections are not delayed. Passing `None`
    /// removes the delay for traffic that arrives afterwards.
    pub fn starve(&self, addr: SocketAddr, late: Option<Range<Duration>>) {
        self.with(|state| {
            let reader = late.map(|late| LateReader { late, reads: Instant::now() });
            set(&mut state.starved, addr, reader);
        });
    }

    /// Suspends the process of the node at `addr`, like `SIGSTOP`.
    ///
    /// The node's tasks do not run, and its timers fire late. The simulated kernel still accepts connections
    /// and buffers incoming traffic up to its capacity. The application's own actors keep running. A node
    /// that is later started at the same address is not suspended.
    #[doc(alias = "suspend")]
    pub fn stop(&self, addr: SocketAddr) {
        self.with(|state| {
            if let Some(bound) = state.endpoints.get(&addr) {
                bound.process.stop();
            }
        });
    }

    /// Resumes a process after [`Self::stop`], like `SIGCONT`.
    pub fn continue_process(&self, addr: SocketAddr) {
        self.with(|state| {
            if let Some(bound) = state.endpoints.get(&addr) {
                state.woken.extend(bound.process.resume());
            }
        });
    }

    /// Suspends the whole host at `addr`, like a virtual machine during migration. This combines
    /// [`Self::stop`] and [`Self::unplug`], so dials get no response and datagrams are lost.
    pub fn freeze(&self, addr: SocketAddr) {
        self.stop(addr);
        self.unplug(addr);
    }

    /// Resumes a host after [`Self::freeze`].
    pub fn thaw(&self, addr: SocketAddr) {
        self.plug_in(addr);
        self.continue_process(addr);
    }

    /// Blocks all network I/O of the process at `addr`. Unlike with [`Self::stop`], the process's timers keep
    /// running.
    ///
    /// Incoming traffic waits in bounded queues and does not wake any task. The process cannot read, accept
    /// or send: datagram sends fail with [`io::ErrorKind::WouldBlock`], and writes and dials wait. The
    /// simulated kernel still accepts connections.
    pub fn pause(&self, addr: SocketAddr) {
        self.with(|state| state.paused.insert(addr));
    }

    /// Undoes [`Self::pause`], and wakes all tasks that are waiting at `addr`.
    pub fn resume(&self, addr: SocketAddr) {
        self.with(|state| state.resume(addr));
    }

    /// Returns the traffic counters.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.with(|state| state.stats)
    }

    /// Enables a deliberate source of nondeterminism, to verify that the determinism tests detect it. When
    /// enabled, packets that are due at the same clock tick are delivered in the iteration order of a
    /// standard `HashMap`. That order differs between processes.
    pub fn plant_hash_order(&self, on: bool) {
        self.with(|state| state.hash_order = on);
    }

    /// Runs `act` on the network's state while holding the lock. After releasing the lock, wakes tasks and
    /// completes dials. Both of these actions may call back into the network, so they must not run under the
    /// lock.
    fn with<R>(&self, act: impl FnOnce(&mut MemoryState) -> R) -> R {
        let mut state = lock(&self.0.state);
        let result = act(&mut state);
        let (woken, answers) = (std::mem::take(&mut state.woken), std::mem::take(&mut state.answers));
        let earlier = std::mem::take(&mut state.earlier);
        drop(state);

        if earlier {
            self.0.earlier.notify_one();
        }
        for (answer, outcome) in answers {
            // If the dialler has gone, the stream is dropped here, which closes it.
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
        // The task simulates the physical network, so it belongs to no node or supervisor.
        #[allow(clippy::disallowed_methods)]
        if crate::supervisor::spawn::can_run_actors() {
            actix_rt::spawn(driver.run());
        } else {
            tokio::spawn(driver.run());
        }
    }
}

/// Inserts `value` into the map under the key `addr`. If `value` is `None`, removes that key instead.
fn set<V>(of: &mut SortedMap<SocketAddr, V>, addr: SocketAddr, value: Option<V>) {
    match value {
        Some(value) => drop(of.insert(addr, value)),
        None => drop(of.remove(&addr)),
    }
}

/// The task that delivers traffic. It holds only a weak reference to the network.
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

    /// Returns the simulated wall-clock time. It starts at a fixed date and follows tokio's clock, so that
    /// runs are reproducible.
    fn time_of_day(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + START_TIME + self.0.begun.elapsed() + *lock(&self.0.advanced)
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
