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
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use memberlist_protocol::internal::{SortedMap, lock};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::network::{Binding, Connection, Dialing, Endpoint, Network, copy_datagram};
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
use state::{LateReader, MemoryState, Processor, Route};
use stream::{MemoryStream, SocketId};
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
    fn time_for(self, len: usize) -> Duration {
        self.each + self.byte * len as u32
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
    created_at: Instant,
    /// How far the simulated wall clock has been moved ahead of tokio's clock.
    clock_offset: Mutex<Duration>,
    state: Mutex<MemoryState>,
    /// Wakes the [`Driver`] when a new packet is due before its scheduled wake-up. Also wakes it when the network
    /// is dropped.
    driver_wakeup: Arc<Notify>,
}

impl Drop for MemoryShared {
    fn drop(&mut self) {
        self.driver_wakeup.notify_one();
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
            created_at: Instant::now(),
            clock_offset: Mutex::default(),
            state: Mutex::new(MemoryState::new(seed)),
            driver_wakeup: Arc::default(),
        }))
    }

    /// Advances the wall clock without affecting timers or traffic.
    pub(crate) fn advance_time_of_day(&self, duration: Duration) {
        *lock(&self.0.clock_offset) += duration;
    }

    /// Records the network's traffic in `trace`. Each event identifies hosts by their bound addresses.
    ///
    /// The event kinds are `datagram`, `lost`, `chunk`, `dial` and `close`. The first three are recorded at
    /// send time and include the bytes sent. A `close` event specifies either `fin` or `reset`.
    #[must_use]
    pub fn with_trace(self, trace: Trace) -> Self {
        self.with_state(|state| state.trace = Some(trace));
        self
    }

    /// Records all subsequent traffic in `tap`.
    pub fn tap(&self, tap: Tap) {
        self.with_state(|state| state.tap = Some(tap));
    }

    /// Sends a datagram with a forged source address, which does not need to be bound.
    ///
    /// # Errors
    /// Returns the same errors as [`Endpoint::try_send`].
    pub fn forge(&self, datagram: &[u8], from: SocketAddr, to: SocketAddr) -> io::Result<()> {
        self.with_state(|state| state.send(datagram, Route { from, to }))
    }

    /// Sets the default link conditions. They apply to every pair of addresses for which no more specific
    /// conditions are set.
    pub fn set_default(&self, link: Link) {
        self.with_state(|state| {
            state.default_link = link;
            state.release_held();
        });
    }

    /// Sets the link conditions for traffic from `from` to `to`, in that direction only. Overrides any
    /// earlier call to `cut` or `heal_link` for that direction.
    pub fn set_link(&self, from: SocketAddr, to: SocketAddr, link: Link) {
        let route = Route { from, to };
        self.with_state(|state| {
            state.cut_overrides.remove(&route);
            state.links.insert(route, link);
            state.release_held_on(route);
        });
    }

    /// Sets the link conditions for all traffic sent by `from`. Conditions set with
    /// [`set_link`](Self::set_link) take precedence. `None` removes the setting.
    pub fn set_outward(&self, from: SocketAddr, link: Option<Link>) {
        self.with_state(|state| {
            insert_or_remove(&mut state.links_by_source, from, link);
            state.release_held();
        });
    }

    /// Sets the link conditions for all traffic sent to `to`. Conditions set with
    /// [`set_link`](Self::set_link) or [`set_outward`](Self::set_outward) take precedence. `None` removes the
    /// setting.
    pub fn set_inward(&self, to: SocketAddr, link: Option<Link>) {
        self.with_state(|state| {
            insert_or_remove(&mut state.links_by_destination, to, link);
            state.release_held();
        });
    }

    /// Blocks traffic from `from` to `to`, creating a one-way partition. Datagrams that are already in flight
    /// still arrive.
    pub fn cut(&self, from: SocketAddr, to: SocketAddr) {
        self.with_state(|state| state.cut_overrides.insert(Route { from, to }, true));
    }

    /// Heals the partition from `from` to `to`. Stalled streams resume, and pending dials complete.
    pub fn heal_link(&self, from: SocketAddr, to: SocketAddr) {
        let route = Route { from, to };
        self.with_state(|state| {
            // Removing the override would not heal a route whose `Link::cut` is set.
            state.cut_overrides.insert(route, false);
            state.release_held_on(route);
        });
    }

    /// Isolates a host from all other hosts, regardless of their link settings.
    pub fn unplug(&self, addr: SocketAddr) {
        self.with_state(|state| state.unplugged.insert(addr));
    }

    /// Reconnects a host after [`Self::unplug`].
    pub fn plug_in(&self, addr: SocketAddr) {
        self.with_state(|state| {
            state.unplugged.remove(&addr);
            state.release_held();
        });
    }

    /// Blocks traffic in both directions between every address in `one` and every address in `other`.
    pub fn partition(&self, one: &[SocketAddr], other: &[SocketAddr]) {
        self.with_state(|state| {
            for &from in one {
                for &to in other {
                    let route = Route { from, to };
                    state.cut_overrides.insert(route, true);
                    state.cut_overrides.insert(route.reversed(), true);
                }
            }
        });
    }

    /// Heals all partitions. This also reconnects unplugged hosts, and unblocks links on which [`Link::cut`]
    /// is set. Loss, latency and other faults remain.
    pub fn heal(&self) {
        self.with_state(|state| {
            state.cut_overrides.clear();
            state.unplugged.clear();

            state.default_link.cut = false;
            let host_links =
                state.links_by_source.values_mut().chain(state.links_by_destination.values_mut());
            for link in state.links.values_mut().chain(host_links) {
                link.cut = false;
            }

            state.release_held();
        });
    }

    /// Resets every stream between two hosts. Bytes in flight are lost.
    pub fn reset_streams(&self, one: SocketAddr, other: SocketAddr) {
        self.with_state(|state| state.reset_between(Route { from: one, to: other }));
    }

    /// Makes every datagram send and every dial from `addr` fail with `error`, as if the host's interface
    /// were down. `None` removes the fault.
    pub fn fail_sends(&self, addr: SocketAddr, error: Option<io::ErrorKind>) {
        self.with_state(|state| insert_or_remove(&mut state.send_errors, addr, error));
    }

    /// Makes `hosts` share one slow CPU. All traffic that arrives at these hosts is processed sequentially,
    /// at the cost given by `work`. Timers still fire on time.
    pub fn share_processor(&self, hosts: impl IntoIterator<Item = SocketAddr>, work: Work) {
        self.with_state(|state| {
            let processor_index = state.processors.len();
            for host in hosts {
                state.slow_hosts.insert(host, processor_index);
            }
            state.processors.push(Processor { work, busy_until: Instant::now() });
        });
    }

    /// Simulates a CPU-starved process at `addr`. The process reads incoming datagrams and stream data only
    /// after a random delay in the range `late`.
    ///
    /// Timers, outgoing traffic and the kernel's acceptance of connections are not delayed. Passing `None`
    /// removes the delay for traffic that arrives afterwards.
    pub fn starve(&self, addr: SocketAddr, late: Option<Range<Duration>>) {
        self.with_state(|state| {
            let reader = late.map(|delay| LateReader { delay, next_read: Instant::now() });
            insert_or_remove(&mut state.starved, addr, reader);
        });
    }

    /// Suspends the process of the node at `addr`, like `SIGSTOP`.
    ///
    /// The node's tasks do not run, and its timers fire late. The simulated kernel still accepts connections
    /// and buffers incoming traffic up to its capacity. The application's own actors keep running. A node
    /// that is later started at the same address is not suspended.
    #[doc(alias = "suspend")]
    pub fn stop(&self, addr: SocketAddr) {
        self.with_state(|state| {
            if let Some(endpoint) = state.endpoints.get(&addr) {
                endpoint.process.stop();
            }
        });
    }

    /// Resumes a process after [`Self::stop`], like `SIGCONT`.
    pub fn continue_process(&self, addr: SocketAddr) {
        self.with_state(|state| {
            if let Some(endpoint) = state.endpoints.get(&addr) {
                let deferred_tasks = endpoint.process.resume();
                state.tasks_to_wake.extend(deferred_tasks);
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
        self.with_state(|state| state.paused.insert(addr));
    }

    /// Undoes [`Self::pause`], and wakes all tasks that are waiting at `addr`.
    pub fn resume(&self, addr: SocketAddr) {
        self.with_state(|state| state.resume(addr));
    }

    /// Returns the traffic counters.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.with_state(|state| state.stats)
    }

    /// Enables a deliberate source of nondeterminism, to verify that the determinism tests detect it. When
    /// enabled, packets that are due at the same clock tick are delivered in the iteration order of a
    /// standard `HashMap`. That order differs between processes.
    pub fn plant_hash_order(&self, is_enabled: bool) {
        self.with_state(|state| state.delivers_in_hash_order = is_enabled);
    }

    pub(crate) fn set_stream_window(&self, bytes: usize) {
        self.with_state(|state| state.window = bytes);
    }

    /// Runs `action` on the network's state while holding the lock. After releasing the lock, wakes tasks and
    /// completes dials. Both of these may call back into the network, so they must not run under the lock.
    fn with_state<R>(&self, action: impl FnOnce(&mut MemoryState) -> R) -> R {
        let mut state = lock(&self.0.state);
        let result = action(&mut state);
        let tasks_to_wake = std::mem::take(&mut state.tasks_to_wake);
        let finished_dials = std::mem::take(&mut state.finished_dials);
        let must_wake_driver = std::mem::take(&mut state.must_wake_driver);
        drop(state);

        if must_wake_driver {
            self.0.driver_wakeup.notify_one();
        }
        for (responder, outcome) in finished_dials {
            let stream =
                outcome.map(|stream_id| MemoryStream::new(self.clone(), SocketId::dialler(stream_id)));
            // If the dialler has gone, the stream is dropped here, which closes it.
            let _ = responder.send(stream);
        }
        for waker in tasks_to_wake {
            waker.wake();
        }
        result
    }

    /// Spawns the [`Driver`], unless it is already running.
    fn ensure_driver(&self) {
        let had_driver = self.with_state(|state| std::mem::replace(&mut state.has_driver, true));
        if had_driver {
            return;
        }

        let driver = Driver { network: Arc::downgrade(&self.0), wakeup: self.0.driver_wakeup.clone() };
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
fn insert_or_remove<V>(map: &mut SortedMap<SocketAddr, V>, addr: SocketAddr, value: Option<V>) {
    if let Some(value) = value {
        map.insert(addr, value);
    } else {
        map.remove(&addr);
    }
}

/// The task that delivers traffic. It holds only a weak reference to the network.
struct Driver {
    network: Weak<MemoryShared>,
    wakeup: Arc<Notify>,
}

impl Driver {
    async fn run(self) {
        while let Some(shared) = self.network.upgrade() {
            // The strong reference ends with this statement, so that the network can be dropped during the wait.
            let next_due = MemoryNetwork(shared).with_state(|state| state.deliver_due(Instant::now()));
            match next_due {
                Some(due) => tokio::select! {
                    biased;
                    () = self.wakeup.notified() => {}
                    () = tokio::time::sleep_until(due) => {}
                },
                None => self.wakeup.notified().await,
            }
        }
    }
}

/// Lets the next `bind` spawn a new driver if the runtime of this driver has stopped.
impl Drop for Driver {
    fn drop(&mut self) {
        if let Some(shared) = self.network.upgrade() {
            MemoryNetwork(shared).with_state(|state| state.has_driver = false);
        }
    }
}

impl Network for MemoryNetwork {
    fn bind(&self, addr: SocketAddr) -> Binding {
        let network = self.clone();
        Box::pin(async move {
            let (id, local) = network.with_state(|state| state.bind(addr))?;
            let endpoint = Arc::new(MemoryEndpoint { network, id, local });
            endpoint.network.ensure_driver();
            Ok(endpoint as Arc<dyn Endpoint>)
        })
    }

    /// Returns the simulated wall-clock time. It starts at a fixed date and follows tokio's clock, so that
    /// runs are reproducible.
    fn time_of_day(&self) -> SystemTime {
        let elapsed = self.0.created_at.elapsed();
        let offset = *lock(&self.0.clock_offset);
        SystemTime::UNIX_EPOCH + START_TIME + elapsed + offset
    }

    fn note_start(&self, name: &str, rng_seed: u64) -> u64 {
        self.with_state(|state| {
            let starts = state.starts.entry((name.to_owned(), rng_seed)).or_default();
            let earlier_starts = *starts;
            *starts += 1;
            earlier_starts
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
        self.network.with_state(|state| state.unbind(self.local, self.id));
    }
}

impl Endpoint for MemoryEndpoint {
    fn local_addr(&self) -> SocketAddr {
        self.local
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.network.with_state(|state| state.poll_readable(self.local, cx)).map(Ok)
    }

    fn try_recv(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let received = self.network.with_state(|state| state.receive(self.local));
        let (datagram, from) = received.ok_or(io::ErrorKind::WouldBlock)?;
        Ok((copy_datagram(&datagram, buf), from))
    }

    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.network.with_state(|state| state.send(datagram, Route { from: self.local, to }))
    }

    fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.network.with_state(|state| state.poll_writable(self.local, cx))
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Connection>, SocketAddr)>> {
        let (stream_id, from) = ready!(self.network.with_state(|state| state.poll_accept(self.local, cx)));
        let stream = MemoryStream::new(self.network.clone(), SocketId::acceptor(stream_id));
        Poll::Ready(Ok((Box::new(stream), from)))
    }

    fn dial(&self, to: SocketAddr) -> Dialing {
        let network = self.network.clone();
        let endpoint_id = self.id;
        let route = Route { from: self.local, to };
        Box::pin(async move {
            let (responder, response) = oneshot::channel();
            network.with_state(|state| state.dial(endpoint_id, route, responder));
            let outcome = response.await.map_err(|_| io::ErrorKind::ConnectionAborted)?;
            let stream = outcome?;
            Ok(Box::new(stream) as Box<dyn Connection>)
        })
    }
}
