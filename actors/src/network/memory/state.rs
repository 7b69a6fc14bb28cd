//! The state of an in-memory network: links, endpoints, streams and scheduled deliveries.
//!
//! Every packet is a [`Delivery`], which passes through these steps:
//!
//! 1. The sender schedules the packet for the time at which its latency has elapsed.
//! 2. The driver task calls [`MemoryState::deliver_due`] at that time. If the receiving host is slow, the packet is
//!    scheduled once more, for the time at which that host processes it.
//! 3. If a fault blocks a stream's packet, the packet is *held* until the fault is removed, and then scheduled again.
//!    Otherwise the packet reaches its endpoint or stream.
//!
//! Maps are ordered, so that iteration is deterministic. The exception is `links`, which is consulted for
//! every datagram. It is a hash map with a fixed hasher, and nothing depends on its order.

use std::collections::hash_map::DefaultHasher;
use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasherDefault;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use memberlist_protocol::internal::{SortedMap, SortedSet};
use tokio::time::Instant;

use super::middleboxes::Middleboxes;
use super::stream::{DEFAULT_WINDOW, Dial, DialResponder, FIRST_EPHEMERAL_PORT, SocketId, StreamState};
use super::tap::Tap;
use super::{Stats, Work};
use crate::network::link::{Arrivals, Link, LinkHistory, SendOutcome};
use crate::network::random::SeededRng;
use crate::test_hooks::process::Process;
use crate::test_hooks::trace::Trace;

/// Maximum number of datagrams queued at one endpoint. This is roughly what a 4 MiB kernel receive buffer
/// holds.
const MAX_QUEUED_DATAGRAMS: usize = 4096;

/// The maximum UDP payload over IPv4, in bytes.
const MAX_DATAGRAM: usize = 65_507;

/// The first port assigned when binding to port 0. Lower ports are privileged.
const FIRST_PORT: u16 = 1024;

/// One direction of the traffic between two bound addresses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Route {
    pub(super) from: SocketAddr,
    pub(super) to: SocketAddr,
}

impl Route {
    pub(super) fn reversed(self) -> Self {
        Self { from: self.to, to: self.from }
    }
}

#[derive(Default)]
pub(super) struct MemoryState {
    pub(super) random: SeededRng,
    pub(super) trace: Option<Trace>,
    pub(super) tap: Option<Tap>,
    pub(super) stats: Stats,

    // The link conditions, in order of precedence.
    pub(super) links: HashMap<Route, Link, BuildHasherDefault<DefaultHasher>>,
    pub(super) links_by_source: SortedMap<SocketAddr, Link>,
    pub(super) links_by_destination: SortedMap<SocketAddr, Link>,
    pub(super) default_link: Link,

    /// Maximum number of written but unread bytes per stream direction.
    pub(super) window: usize,

    // The other faults.
    /// The routes that a test has cut (true) or healed (false). An entry overrides the route's `Link::cut` setting.
    pub(super) cut_overrides: SortedMap<Route, bool>,
    /// Hosts that are isolated regardless of their link settings.
    pub(super) unplugged: SortedSet<SocketAddr>,
    pub(super) middleboxes: Middleboxes,
    /// Hosts whose processes can neither read nor send.
    pub(super) paused: SortedSet<SocketAddr>,
    /// Maps each host with a slow CPU to its index in `processors`.
    pub(super) slow_hosts: SortedMap<SocketAddr, usize>,
    pub(super) processors: Vec<Processor>,
    /// The hosts whose processes are starved of CPU and therefore read incoming traffic with a delay.
    pub(super) starved: SortedMap<SocketAddr, LateReader>,
    /// The hosts whose sends fail, each with the kind of error to return.
    pub(super) send_errors: SortedMap<SocketAddr, io::ErrorKind>,
    /// The datagram history of each route. Burst loss and replay need this history because they depend on earlier
    /// datagrams.
    histories: SortedMap<Route, LinkHistory>,
    /// See [`MemoryNetwork::plant_hash_order`](super::MemoryNetwork::plant_hash_order).
    pub(super) delivers_in_hash_order: bool,

    // The users of the network.
    /// How many times a node has been started on this network, keyed by the node's name and random seed.
    pub(super) starts: SortedMap<(String, u64), u64>,
    pub(super) endpoints: SortedMap<SocketAddr, BoundEndpoint>,
    pub(super) streams: SortedMap<u64, StreamState>,
    last_id: u64,
    /// The port at which each host's next search for a free port begins.
    next_port: SortedMap<IpAddr, u16>,
    pub(super) next_ephemeral_port: u16,

    // The packets in flight.
    /// The key is the delivery time, and a sequence number that preserves the order of equal times.
    scheduled: SortedMap<(Instant, u64), Scheduled>,
    next_sequence: u64,
    /// Packets that are overdue, in the order in which they became due. A packet is held here if its link is
    /// blocked, or if the dialling host is paused.
    pub(super) held: SortedMap<Route, VecDeque<Delivery>>,
    /// The time at which the driver task will next wake up, or `None` if it has nothing scheduled.
    driver_wakes_at: Option<Instant>,
    pub(super) has_driver: bool,

    // The work that remains after the lock is released.
    pub(super) tasks_to_wake: Vec<Waker>,
    /// Each result is the ID of the new stream, or an error.
    pub(super) finished_dials: Vec<(DialResponder, io::Result<u64>)>,
    pub(super) must_wake_driver: bool,
}

/// The queues of incoming traffic for one bound address.
#[derive(Default)]
pub(super) struct BoundEndpoint {
    pub(super) id: u64,
    pub(super) process: Process,
    /// The unread datagrams, each with its source address.
    datagrams: VecDeque<(Bytes, SocketAddr)>,
    /// The IDs of the streams that are waiting to be accepted, each with its source address.
    pub(super) accept_queue: VecDeque<(u64, SocketAddr)>,
    reader: Option<Waker>,
    writer: Option<Waker>,
    pub(super) acceptor: Option<Waker>,
}

/// A simulated CPU that processes incoming traffic sequentially.
pub(super) struct Processor {
    pub(super) work: Work,
    /// When the CPU will have processed all traffic received so far.
    pub(super) busy_until: Instant,
}

/// A simulated CPU-starved process, which reads its pending input in batches after a random delay.
pub(super) struct LateReader {
    /// The range from which the random delay before each read is drawn.
    pub(super) delay: Range<Duration>,
    /// The time at which the process next reads its pending input.
    pub(super) next_read: Instant,
}

/// A packet in flight.
pub(super) enum Delivery {
    Datagram {
        payload: Bytes,
        route: Route,
    },
    /// The arrival of a stream's next item, such as data or a close. The item itself is queued at the receiver.
    Item {
        receiver: SocketId,
        /// True if this is not a new item, but the end of a wait that segment loss has caused.
        is_resumption: bool,
        /// The number of data bytes, which determines the processing time at a slow host.
        len: usize,
    },
    /// A connection request, like a TCP SYN packet.
    Syn(Dial),
    /// The response to a connection request, which accepts or refuses it.
    SynAck(Dial, Result<(), io::ErrorKind>),
    /// The time at which a stream's idle timeout may have expired.
    IdleCheck(u64),
}

impl Delivery {
    /// Returns true if this packet belongs to a dial whose caller no longer waits for the result.
    fn is_abandoned_dial(&self) -> bool {
        match self {
            Self::Syn(dial) | Self::SynAck(dial, _) => dial.responder.is_closed(),
            Self::Item { .. } | Self::Datagram { .. } | Self::IdleCheck(_) => false,
        }
    }
}

struct Scheduled {
    delivery: Delivery,
    /// True if the delivery time already includes the processing delay of a slow receiver.
    is_processed: bool,
}

// Links and the schedule.
impl MemoryState {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            random: SeededRng::new(seed),
            window: DEFAULT_WINDOW,
            next_ephemeral_port: FIRST_EPHEMERAL_PORT,
            ..Self::default()
        }
    }

    /// Returns the most specific link conditions that are set for a route.
    pub(super) fn link(&self, route: Route) -> &Link {
        self.links
            .get(&route)
            .or_else(|| self.links_by_source.get(&route.from))
            .or_else(|| self.links_by_destination.get(&route.to))
            .unwrap_or(&self.default_link)
    }

    /// Returns a random latency for one delivery.
    pub(super) fn draw_latency(&mut self, route: Route) -> Duration {
        let latency = self.link(route).latency.clone();
        self.random.between(latency)
    }

    /// Returns true if a partition blocks the route.
    fn is_cut(&self, route: Route) -> bool {
        self.is_cut_with_link(route, self.link(route))
    }

    /// Like [`Self::is_cut`], for a caller that has already looked up the route's link.
    fn is_cut_with_link(&self, route: Route, link: &Link) -> bool {
        self.unplugged.contains(&route.from)
            || self.unplugged.contains(&route.to)
            || self.cut_overrides.get(&route).copied().unwrap_or(link.cut)
    }

    /// Adds an event to the trace, if there is one.
    pub(super) fn record(&self, kind: &'static str, Route { from, to }: Route, bytes: &[u8]) {
        if let Some(trace) = &self.trace {
            trace.record(kind, format_args!("{from}->{to}"), bytes);
        }
    }

    /// Schedules a packet to arrive after a random latency of `route`.
    pub(super) fn schedule(&mut self, route: Route, delivery: Delivery) {
        let latency = self.draw_latency(route);
        self.schedule_after(latency, delivery);
    }

    pub(super) fn schedule_after(&mut self, delay: Duration, delivery: Delivery) {
        let due = Instant::now() + delay;
        self.schedule_at(due, Scheduled { delivery, is_processed: false });
        if self.driver_wakes_at.is_none_or(|wakes_at| due < wakes_at) {
            self.must_wake_driver = true;
        }
    }

    /// Adds a packet to the schedule. Unlike [`Self::schedule_after`], this does not wake the driver.
    fn schedule_at(&mut self, due: Instant, packet: Scheduled) {
        self.scheduled.insert((due, self.next_sequence), packet);
        self.next_sequence += 1;
    }

    fn next_due(&self) -> Option<Instant> {
        let (&(due, _sequence), _packet) = self.scheduled.first_key_value()?;
        Some(due)
    }

    /// Delivers the packets whose delivery time has been reached. Returns the delivery time of the next
    /// packet, if any.
    pub(super) fn deliver_due(&mut self, now: Instant) -> Option<Instant> {
        let mut due_packets = Vec::new();
        while self.next_due().is_some_and(|due| due <= now) {
            due_packets.extend(self.scheduled.pop_first());
        }
        // This nondeterminism is deliberate, and only the tests of the determinism check enable it.
        if self.delivers_in_hash_order {
            let hashed: HashMap<_, _> = due_packets.into_iter().collect();
            due_packets = hashed.into_iter().collect();
        }

        for (_key, packet) in due_packets {
            self.deliver_or_delay(packet);
        }

        // No wake-up is needed, because the driver receives the next delivery time as the result.
        self.driver_wakes_at = self.next_due();
        self.must_wake_driver = false;
        self.driver_wakes_at
    }

    /// Delivers a packet. If the receiving host is slow, reschedules the packet for the time at which that
    /// host will process it.
    fn deliver_or_delay(&mut self, Scheduled { delivery, is_processed }: Scheduled) {
        if !is_processed && let Some(processed_at) = self.reserve_processing_time(&delivery) {
            self.schedule_at(processed_at, Scheduled { delivery, is_processed: true });
        } else {
            self.deliver(delivery);
        }
    }

    /// Adds a packet that arrives now to the backlog of its host, and returns the time at which the host will have
    /// processed it. Returns `None` for dials and idle checks, and if the host is neither CPU-starved nor slow.
    fn reserve_processing_time(&mut self, delivery: &Delivery) -> Option<Instant> {
        if self.slow_hosts.is_empty() && self.starved.is_empty() {
            return None;
        }
        let (host, len) = match delivery {
            Delivery::Datagram { payload, route } => (route.to, payload.len()),
            Delivery::Item { receiver, len, .. } => (self.socket(*receiver)?.addr, *len),
            // Dials are not delayed, because the kernel responds to them.
            Delivery::Syn(_) | Delivery::SynAck(..) | Delivery::IdleCheck(_) => return None,
        };

        let now = Instant::now();
        if let Some(reader) = self.starved.get_mut(&host) {
            // The packet joins the next read, unless that would delay it by less than the minimum.
            if reader.next_read < now + reader.delay.start {
                reader.next_read = now + self.random.between(reader.delay.clone());
            }
            return Some(reader.next_read);
        }

        let index = *self.slow_hosts.get(&host)?;
        let processor = self.processors.get_mut(index)?;
        let start = processor.busy_until.max(now);
        processor.busy_until = start + processor.work.time_for(len);
        Some(processor.busy_until)
    }

    /// Hands a packet to its endpoint or stream, unless a fault holds it back.
    pub(super) fn deliver(&mut self, delivery: Delivery) {
        let route = match &delivery {
            Delivery::Datagram { route, .. } => *route,
            Delivery::Syn(dial) => dial.route,
            Delivery::SynAck(dial, _) => dial.route.reversed(),
            Delivery::Item { receiver, .. } => {
                let Some(stream) = self.streams.get(&receiver.stream_id) else { return };
                stream.route_to(receiver.side)
            }
            Delivery::IdleCheck(stream_id) => return self.check_idle(*stream_id),
        };
        if self.is_blocked(route, &delivery) {
            self.hold(route, delivery);
            return;
        }
        let Some(delivery) = self.apply_handshake_loss(route, delivery) else { return };

        match delivery {
            Delivery::Datagram { payload, route } => self.handle_datagram(payload, route),
            Delivery::Item { receiver, is_resumption: false, .. } => self.transmit(receiver),
            Delivery::Item { receiver, is_resumption: true, .. } => self.resume_transmission(receiver),
            Delivery::Syn(dial) => self.handle_syn(dial),
            Delivery::SynAck(dial, outcome) => self.handle_syn_ack(dial, outcome),
            // This case has returned above, because an idle check has no route.
            Delivery::IdleCheck(_) => {}
        }
    }

    fn is_blocked(&self, route: Route, delivery: &Delivery) -> bool {
        match delivery {
            // Datagram loss is decided at send time.
            Delivery::Datagram { .. } | Delivery::IdleCheck(_) => false,
            Delivery::Item { receiver, .. } => {
                // A mute link lets the stream be opened, and blocks only what follows.
                let is_muted = || self.link(route).mute && self.is_open(*receiver);
                self.is_cut(route) || is_muted() || self.is_stalled_by_firewall(receiver.stream_id)
            }
            Delivery::Syn(dial) | Delivery::SynAck(dial, _) => {
                // A dial to the host's own sidecar does not cross the link.
                let is_cut = self.is_cut(route) && !dial.has_sidecar;
                // A paused host can neither send a SYN nor receive a SYN-ACK, but its kernel still accepts dials.
                is_cut || self.paused.contains(&dial.route.from)
            }
        }
    }

    fn hold(&mut self, route: Route, delivery: Delivery) {
        let held = self.held.entry(route).or_default();
        // Abandoned dials would accumulate during a long partition.
        held.retain(|packet| !packet.is_abandoned_dial());
        held.push_back(delivery);
    }

    /// Reschedules the held packets of all routes that are no longer blocked.
    pub(super) fn release_held(&mut self) {
        let routes: Vec<_> = self.held.keys().copied().collect();
        for route in routes {
            self.release_held_on(route);
        }
    }

    /// Reschedules the held packets of one route, unless the route is still cut or mute. If a firewall or a pause
    /// still blocks a packet, [`Self::deliver`] holds it again.
    pub(super) fn release_held_on(&mut self, route: Route) {
        if !self.held.contains_key(&route) || self.is_cut(route) || self.link(route).mute {
            return;
        }
        let held = self.held.remove(&route).unwrap_or_default();
        for delivery in held {
            self.schedule(route, delivery);
        }
    }

    /// Ends the pause of the host at `addr`, and wakes all tasks that are waiting there.
    pub(super) fn resume(&mut self, addr: SocketAddr) {
        let was_paused = self.paused.remove(&addr);
        if !was_paused {
            return;
        }

        if let Some(endpoint) = self.endpoints.get_mut(&addr) {
            self.tasks_to_wake.extend(endpoint.reader.take());
            self.tasks_to_wake.extend(endpoint.writer.take());
            self.tasks_to_wake.extend(endpoint.acceptor.take());
        }
        for socket in self.streams.values_mut().flat_map(StreamState::sockets_mut) {
            if socket.addr == addr {
                self.tasks_to_wake.extend(socket.take_wakers());
            }
        }
        self.release_held();
    }
}

// Endpoints and datagrams.
impl MemoryState {
    /// Binds an endpoint. Returns its ID, and its address with the actual port.
    pub(super) fn bind(&mut self, mut addr: SocketAddr) -> io::Result<(u64, SocketAddr)> {
        if addr.port() == 0 {
            let port = self.allocate_port(addr.ip()).ok_or(io::ErrorKind::AddrInUse)?;
            addr.set_port(port);
        }
        if self.endpoints.contains_key(&addr) {
            return Err(io::ErrorKind::AddrInUse.into());
        }

        let id = self.next_id();
        let endpoint = BoundEndpoint { id, process: Process::current(), ..BoundEndpoint::default() };
        self.endpoints.insert(addr, endpoint);
        Ok((id, addr))
    }

    /// Returns the host's next free port, wrapping around after the highest port.
    fn allocate_port(&mut self, ip: IpAddr) -> Option<u16> {
        let first_candidate = self.next_port.get(&ip).copied().unwrap_or(FIRST_PORT);
        let mut candidates = (first_candidate..=u16::MAX).chain(FIRST_PORT..first_candidate);
        let port = candidates.find(|&port| !self.endpoints.contains_key(&SocketAddr::new(ip, port)))?;

        self.next_port.insert(ip, port.checked_add(1).unwrap_or(FIRST_PORT));
        Some(port)
    }

    pub(super) fn unbind(&mut self, addr: SocketAddr, endpoint_id: u64) {
        let Some(endpoint) = self.endpoints.remove(&addr) else { return };
        for (stream_id, _source) in endpoint.accept_queue {
            self.discard_unaccepted(stream_id);
        }
        self.close_streams_of(endpoint_id);
    }

    /// Returns a new ID for an endpoint or a stream.
    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn send(&mut self, datagram: &[u8], route: Route) -> io::Result<()> {
        if datagram.len() > MAX_DATAGRAM {
            let error = format!("datagram too large: {} bytes (max {MAX_DATAGRAM})", datagram.len());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, error));
        }
        if self.paused.contains(&route.from) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if let Some(&error) = self.send_errors.get(&route.from) {
            self.stats.unsent += 1;
            return Err(error.into());
        }

        self.stats.datagrams += 1;
        self.stats.bytes += datagram.len() as u64;
        if let Some(tap) = &self.tap {
            tap.record_datagram(route, datagram);
        }

        let Some(arrivals) = self.draw_arrivals(datagram, route) else {
            self.record("lost", route, datagram);
            return Ok(());
        };
        self.record("datagram", route, datagram);
        self.count_faults(&arrivals);
        for (delay, payload) in arrivals.datagrams {
            self.schedule_after(delay, Delivery::Datagram { payload, route });
        }
        Ok(())
    }

    /// Randomly decides what arrives when a datagram is sent. If the datagram is dropped, counts the reason and
    /// returns `None`.
    fn draw_arrivals(&mut self, datagram: &[u8], route: Route) -> Option<Arrivals> {
        let link = self.link(route).clone();
        if self.is_cut_with_link(route, &link) {
            self.stats.cut += 1;
            return None;
        }
        if self.middleboxes.drops_datagrams(route) {
            self.stats.blocked += 1;
            return None;
        }

        // Only burst loss and replay depend on earlier datagrams, so other routes store no history.
        let mut unused_history = LinkHistory::default();
        let history =
            if link.has_history() { self.histories.entry(route).or_default() } else { &mut unused_history };
        match link.carry(datagram, history, &mut self.random) {
            SendOutcome::Arrives(arrivals) => return Some(arrivals),
            SendOutcome::TooLarge => self.stats.too_large += 1,
            SendOutcome::Lost => self.stats.lost += 1,
        }
        None
    }

    fn count_faults(&mut self, arrivals: &Arrivals) {
        if arrivals.is_duplicated {
            self.stats.duplicated += 1;
        }
        if arrivals.is_damaged {
            self.stats.spoilt += 1;
        }
        if arrivals.is_replayed {
            self.stats.replayed += 1;
        }
    }

    fn handle_datagram(&mut self, payload: Bytes, route: Route) {
        let Some(endpoint) = self.endpoints.get_mut(&route.to) else { return };
        if endpoint.datagrams.len() == MAX_QUEUED_DATAGRAMS {
            self.stats.overflowed += 1;
            return;
        }

        endpoint.datagrams.push_back((payload, route.from));
        if !self.paused.contains(&route.to) {
            self.tasks_to_wake.extend(endpoint.reader.take());
        }
    }

    pub(super) fn poll_readable(&mut self, addr: SocketAddr, cx: &Context<'_>) -> Poll<()> {
        let is_paused = self.paused.contains(&addr);
        let Some(endpoint) = self.endpoints.get_mut(&addr) else { return Poll::Ready(()) };
        if is_paused || endpoint.datagrams.is_empty() {
            endpoint.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    pub(super) fn poll_writable(&mut self, addr: SocketAddr, cx: &Context<'_>) -> Poll<()> {
        let Some(endpoint) = self.endpoints.get_mut(&addr) else { return Poll::Ready(()) };
        if self.paused.contains(&addr) {
            endpoint.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Takes the oldest unread datagram of an endpoint, and returns it with its source address.
    pub(super) fn receive(&mut self, addr: SocketAddr) -> Option<(Bytes, SocketAddr)> {
        if self.paused.contains(&addr) {
            return None;
        }
        self.endpoints.get_mut(&addr)?.datagrams.pop_front()
    }
}
