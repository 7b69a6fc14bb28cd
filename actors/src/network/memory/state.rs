//! The state of an in-memory network: links, endpoints, streams and scheduled deliveries.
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
use super::stream::{Dial, DialReply, FIRST_EPHEMERAL_PORT, Side};
use super::tap::Tap;
use super::{Stats, Work};
use crate::network::link::{Fate, Link, LinkHistory};
use crate::network::random::SeededRng;
use crate::test_hooks::process::Process;
use crate::test_hooks::trace::Trace;

/// Maximum number of datagrams queued at one endpoint. This is roughly what a 4 MiB kernel receive buffer
/// holds.
const QUEUE: usize = 4096;

/// The maximum UDP payload over IPv4, in bytes.
const MAX_DATAGRAM: usize = 65_507;

/// The first port assigned when binding to port 0. Lower ports are privileged.
const FIRST_PORT: u16 = 1024;

/// A source address and a destination address.
pub(super) type Pair = (SocketAddr, SocketAddr);

#[derive(Default)]
pub(super) struct MemoryState {
    pub(super) random: SeededRng,
    pub(super) trace: Option<Trace>,
    pub(super) tap: Option<Tap>,
    pub(super) stats: Stats,
    pub(super) default: Link,
    pub(super) links: HashMap<Pair, Link, BuildHasherDefault<DefaultHasher>>,
    /// The link settings for all traffic from a given source address. They apply only to address pairs that
    /// have no entry in `links`.
    pub(super) outward: SortedMap<SocketAddr, Link>,
    pub(super) inward: SortedMap<SocketAddr, Link>,
    /// Whether traffic is blocked for individual address pairs. An entry overrides the pair's `Link::cut`
    /// setting.
    pub(super) cuts: SortedMap<Pair, bool>,
    /// Hosts that are isolated regardless of their link settings.
    pub(super) unplugged: SortedSet<SocketAddr>,
    pub(super) middleboxes: Middleboxes,
    pub(super) paused: SortedSet<SocketAddr>,
    /// Maps each host with a slow CPU to its index in `processors`.
    pub(super) slow: SortedMap<SocketAddr, usize>,
    pub(super) processors: Vec<Processor>,
    /// The hosts whose processes are starved of CPU and therefore read incoming traffic with a delay.
    pub(super) starved: SortedMap<SocketAddr, LateReader>,
    /// The hosts whose sends fail, each with the kind of error to return.
    pub(super) failing: SortedMap<SocketAddr, io::ErrorKind>,
    /// The datagram history for each address pair. Burst loss and replay need this history because they
    /// depend on earlier datagrams.
    histories: SortedMap<Pair, LinkHistory>,
    pub(super) hash_order: bool,
    /// How many times a node has been started on this network, keyed by the node's name and random seed.
    pub(super) starts: SortedMap<(String, u64), u64>,

    pub(super) endpoints: SortedMap<SocketAddr, BoundEndpoint>,
    pub(super) streams: SortedMap<u64, [Side; 2]>,
    next_id: u64,
    next_port: SortedMap<IpAddr, u16>,
    pub(super) next_ephemeral: u16,

    /// The packets in flight, ordered by delivery time. The `bool` is true if the delivery time already
    /// includes the processing delay of a slow receiver.
    schedule: SortedMap<(Instant, u64), (Delivery, bool)>,
    sequence: u64,
    /// Packets that are overdue, in the order in which they became due. A packet is held here if its link is
    /// blocked, or if the dialling host is paused.
    pub(super) held: SortedMap<Pair, VecDeque<Delivery>>,
    /// The time at which the delivery task will next wake up. `None` while the task is running or has nothing
    /// scheduled.
    armed: Option<Instant>,
    pub(super) driven: bool,

    // The tasks to wake and the dials to complete after the lock is released.
    pub(super) woken: Vec<Waker>,
    pub(super) answers: Vec<(DialReply, io::Result<u64>)>,
    pub(super) earlier: bool,
}

/// The queues of incoming traffic for one bound address.
#[derive(Default)]
pub(super) struct BoundEndpoint {
    pub(super) id: u64,
    pub(super) process: Process,
    datagrams: VecDeque<(Bytes, SocketAddr)>,
    pub(super) accepted: VecDeque<(u64, SocketAddr)>,
    reader: Option<Waker>,
    writer: Option<Waker>,
    pub(super) acceptor: Option<Waker>,
}

/// A simulated CPU that processes incoming traffic sequentially.
pub(super) struct Processor {
    pub(super) work: Work,
    /// When the CPU will have processed all traffic received so far.
    pub(super) free: Instant,
}

/// A simulated CPU-starved process, which reads its pending input in batches after a random delay.
pub(super) struct LateReader {
    /// The range from which the random delay before each read is drawn.
    pub(super) late: Range<Duration>,
    /// The time at which the process next reads its pending input.
    pub(super) reads: Instant,
}

/// A packet in flight.
pub(super) enum Delivery {
    Datagram {
        payload: Bytes,
        from: SocketAddr,
        to: SocketAddr,
    },
    /// The arrival of a stream's next item, such as data or a close, at one end of the stream. `again` is
    /// true for a retransmission.
    Item {
        stream: u64,
        side: usize,
        again: bool,
        bytes: usize,
    },
    /// A connection request, like a TCP SYN packet.
    Syn(Dial),
    SynAck(Dial, Result<(), io::ErrorKind>),
    /// The time at which a stream's idle timeout may have expired.
    IdleCheck(u64),
}

// Links and the schedule.
impl MemoryState {
    pub(super) fn new(seed: u64) -> Self {
        Self { random: SeededRng::new(seed), next_ephemeral: FIRST_EPHEMERAL_PORT, ..Self::default() }
    }

    pub(super) fn link(&self, pair: Pair) -> &Link {
        let of_host = || self.outward.get(&pair.0).or_else(|| self.inward.get(&pair.1));
        self.links.get(&pair).or_else(of_host).unwrap_or(&self.default)
    }

    /// Returns a random latency for one delivery.
    pub(super) fn latency(&mut self, pair: Pair) -> Duration {
        let latency = self.link(pair).latency.clone();
        self.random.between(latency)
    }

    fn is_cut(&self, pair: Pair) -> bool {
        self.is_cut_given(pair, self.link(pair).cut)
    }

    /// Returns true if traffic between the two addresses is blocked by a partition. `link` is the value of
    /// `Link::cut` for this address pair.
    fn is_cut_given(&self, pair: Pair, link: bool) -> bool {
        self.unplugged.contains(&pair.0)
            || self.unplugged.contains(&pair.1)
            || self.cuts.get(&pair).copied().unwrap_or(link)
    }

    pub(super) fn record(&self, kind: &'static str, (from, to): Pair, bytes: &[u8]) {
        if let Some(trace) = &self.trace {
            trace.record(kind, format_args!("{from}->{to}"), bytes);
        }
    }

    pub(super) fn schedule(&mut self, pair: Pair, extra: Duration, delivery: Delivery) {
        let delay = self.latency(pair) + extra;
        self.schedule_after(delay, delivery);
    }

    pub(super) fn schedule_after(&mut self, delay: Duration, delivery: Delivery) {
        let due = Instant::now() + delay;
        self.schedule.insert((due, self.sequence), (delivery, false));
        self.sequence += 1;
        self.earlier |= self.armed.is_none_or(|armed| due < armed);
    }

    /// Delivers the packets whose delivery time has been reached. Returns the delivery time of the next
    /// packet, if any.
    pub(super) fn deliver_due(&mut self, now: Instant) -> Option<Instant> {
        let mut due = Vec::new();
        while self.schedule.first_key_value().is_some_and(|((due, _), _)| *due <= now) {
            due.extend(self.schedule.pop_first());
        }
        if self.hash_order {
            due.into_iter().collect::<HashMap<_, _>>().into_values().for_each(|each| self.arrive(each));
        } else {
            due.into_iter().for_each(|(_, each)| self.arrive(each));
        }
        self.armed = self.schedule.first_key_value().map(|(&(due, _), _)| due);
        // No wake-up is needed, because the driver receives `armed` as the result.
        self.earlier = false;
        self.armed
    }

    /// Delivers a packet. If the receiving host is slow, reschedules the packet for the time at which that
    /// host will process it.
    fn arrive(&mut self, (delivery, done): (Delivery, bool)) {
        let to = match &delivery {
            _ if done || self.slow.is_empty() && self.starved.is_empty() => None,
            Delivery::Datagram { to, payload, .. } => Some((*to, payload.len())),
            Delivery::Item { stream, side, bytes, .. } => {
                self.streams.get(stream).map(|sides| (sides[*side].bound, *bytes))
            }
            // Dials are not delayed, because the kernel answers them.
            Delivery::Syn(_) | Delivery::SynAck(..) | Delivery::IdleCheck(_) => None,
        };
        let Some(due) = to.and_then(|(to, bytes)| self.processing_time(to, bytes)) else {
            return self.deliver(delivery);
        };
        self.schedule.insert((due, self.sequence), (delivery, true));
        self.sequence += 1;
    }

    /// Returns the time at which the host `to` will process a packet that arrives now. Only CPU-starved hosts
    /// and hosts with a simulated slow CPU delay packets. Returns `None` for any other host.
    fn processing_time(&mut self, to: SocketAddr, bytes: usize) -> Option<Instant> {
        let now = Instant::now();
        if let Some(LateReader { late, reads }) = self.starved.get_mut(&to) {
            if *reads < now + late.start {
                *reads = now + self.random.between(late.clone());
            }
            return Some(*reads);
        }
        let processor = self.processors.get_mut(*self.slow.get(&to)?)?;
        processor.free = processor.free.max(now) + processor.work.of(bytes);
        Some(processor.free)
    }

    pub(super) fn deliver(&mut self, delivery: Delivery) {
        let pair = match &delivery {
            Delivery::Datagram { from, to, .. } => (*from, *to),
            Delivery::Syn(dial) => (dial.from, dial.to),
            Delivery::SynAck(dial, _) => (dial.to, dial.from),
            Delivery::Item { stream, side, .. } => match self.streams.get(stream) {
                Some(sides) => (sides[1 - side].bound, sides[*side].bound),
                None => return,
            },
            Delivery::IdleCheck(stream) => return self.check_idle(*stream),
        };
        let waits = match &delivery {
            // Datagram loss is decided at send time.
            Delivery::Datagram { .. } | Delivery::IdleCheck(_) => false,
            Delivery::Item { stream, side, .. } => {
                self.is_cut(pair)
                    || self.link(pair).mute && self.is_open(*stream, *side)
                    || self.is_stalled_by_firewall(*stream)
            }
            // A paused host can neither send a SYN nor receive a SYN-ACK, but its kernel still accepts dials.
            Delivery::Syn(dial) | Delivery::SynAck(dial, _) => {
                self.is_cut(pair) && !dial.has_sidecar || self.paused.contains(&dial.from)
            }
        };
        if waits {
            self.hold(pair, delivery);
            return;
        }
        let Some(delivery) = self.transmit_handshake(pair, delivery) else { return };
        match delivery {
            Delivery::Datagram { payload, from, to } => self.arrive_datagram(payload, from, to),
            Delivery::Item { stream, side, again, .. } => self.transmit(stream, side, again),
            Delivery::Syn(dial) => self.arrive_syn(dial),
            Delivery::SynAck(dial, outcome) => self.arrive_syn_ack(dial, outcome),
            Delivery::IdleCheck(_) => {}
        }
    }

    fn hold(&mut self, pair: Pair, delivery: Delivery) {
        let held = self.held.entry(pair).or_default();
        // Remove abandoned dials, which would accumulate during a long partition.
        held.retain(|each| match each {
            Delivery::Syn(dial) | Delivery::SynAck(dial, _) => !dial.answer.is_closed(),
            Delivery::Item { .. } | Delivery::Datagram { .. } | Delivery::IdleCheck(_) => true,
        });
        held.push_back(delivery);
    }

    /// Reschedules the packets that a partition held back, for all links that are no longer blocked.
    pub(super) fn release(&mut self) {
        for pair in self.held.keys().copied().collect::<Vec<_>>() {
            self.release_one(pair);
        }
    }

    /// Reschedules the packets that were held back on one link, if that link has since been healed.
    pub(super) fn release_one(&mut self, pair: Pair) {
        if self.held.contains_key(&pair) && !self.is_cut(pair) && !self.link(pair).mute {
            let held = self.held.remove(&pair).unwrap_or_default();
            held.into_iter().for_each(|each| self.schedule(pair, Duration::ZERO, each));
        }
    }

    pub(super) fn resume(&mut self, addr: SocketAddr) {
        if !self.paused.remove(&addr) {
            return;
        }
        if let Some(bound) = self.endpoints.get_mut(&addr) {
            self.woken.extend(
                [bound.reader.take(), bound.writer.take(), bound.acceptor.take()].into_iter().flatten(),
            );
        }
        for side in self.streams.values_mut().flatten().filter(|side| side.bound == addr) {
            self.woken.extend(side.reader.take().into_iter().chain(side.writer.take()));
        }
        self.release();
    }
}

// Endpoints and datagrams.
impl MemoryState {
    pub(super) fn bind(&mut self, mut addr: SocketAddr) -> io::Result<(u64, SocketAddr)> {
        if addr.port() == 0 {
            let next = self.next_port.get(&addr.ip()).copied().unwrap_or(FIRST_PORT);
            let free = (next..=u16::MAX)
                .chain(FIRST_PORT..next)
                .find(|&port| !self.endpoints.contains_key(&SocketAddr::new(addr.ip(), port)))
                .ok_or(io::ErrorKind::AddrInUse)?;
            addr.set_port(free);
            self.next_port.insert(addr.ip(), free.checked_add(1).unwrap_or(FIRST_PORT));
        }
        if self.endpoints.contains_key(&addr) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let id = self.fresh_id();
        self.endpoints
            .insert(addr, BoundEndpoint { id, process: Process::current(), ..BoundEndpoint::default() });
        Ok((id, addr))
    }

    pub(super) fn unbind(&mut self, addr: SocketAddr, id: u64) {
        let Some(bound) = self.endpoints.remove(&addr) else { return };
        for (stream, _) in bound.accepted {
            self.reset(stream, 1);
            self.abandon(stream, 1);
        }
        self.close_streams_of(id);
    }

    pub(super) fn fresh_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    pub(super) fn send(&mut self, datagram: &[u8], from: SocketAddr, to: SocketAddr) -> io::Result<()> {
        if datagram.len() > MAX_DATAGRAM {
            let error = format!("datagram too large: {} bytes (max {MAX_DATAGRAM})", datagram.len());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, error));
        }
        if self.paused.contains(&from) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if let Some(error) = self.failing.get(&from) {
            self.stats.unsent += 1;
            return Err((*error).into());
        }
        let pair = (from, to);
        self.stats.datagrams += 1;
        self.stats.bytes += datagram.len() as u64;
        if let Some(tap) = &self.tap {
            tap.datagram(from, to, datagram);
        }

        let link = self.link(pair).clone();
        if self.is_cut_given(pair, link.cut) {
            self.stats.cut += 1;
            self.record("lost", pair, datagram);
            return Ok(());
        }
        if self.middleboxes.drops_datagrams(pair) {
            self.stats.blocked += 1;
            self.record("lost", pair, datagram);
            return Ok(());
        }
        let mut none = LinkHistory::default();
        let history = if link.has_history() { self.histories.entry(pair).or_default() } else { &mut none };
        let arrivals = match link.carry(datagram, history, &mut self.random) {
            Fate::Arrives(arrivals) => arrivals,
            lost => {
                let is_too_large = matches!(lost, Fate::TooLarge);
                *(if is_too_large { &mut self.stats.too_large } else { &mut self.stats.lost }) += 1;
                self.record("lost", pair, datagram);
                return Ok(());
            }
        };
        self.record("datagram", pair, datagram);
        self.stats.duplicated += u64::from(arrivals.is_duplicated);
        self.stats.spoilt += u64::from(arrivals.is_spoilt);
        self.stats.replayed += u64::from(arrivals.is_replayed);
        for (delay, payload) in arrivals.datagrams {
            self.schedule_after(delay, Delivery::Datagram { payload, from, to });
        }
        Ok(())
    }

    fn arrive_datagram(&mut self, payload: Bytes, from: SocketAddr, to: SocketAddr) {
        let Some(bound) = self.endpoints.get_mut(&to) else { return };
        if bound.datagrams.len() == QUEUE {
            self.stats.overflowed += 1;
            return;
        }
        bound.datagrams.push_back((payload, from));
        if !self.paused.contains(&to) {
            self.woken.extend(bound.reader.take());
        }
    }

    pub(super) fn poll_readable(&mut self, addr: SocketAddr, cx: &Context<'_>) -> Poll<()> {
        let paused = self.paused.contains(&addr);
        match self.endpoints.get_mut(&addr) {
            Some(bound) if paused || bound.datagrams.is_empty() => {
                bound.reader = Some(cx.waker().clone());
                Poll::Pending
            }
            _ => Poll::Ready(()),
        }
    }

    pub(super) fn poll_writable(&mut self, addr: SocketAddr, cx: &Context<'_>) -> Poll<()> {
        match self.endpoints.get_mut(&addr) {
            Some(bound) if self.paused.contains(&addr) => {
                bound.writer = Some(cx.waker().clone());
                Poll::Pending
            }
            _ => Poll::Ready(()),
        }
    }

    pub(super) fn receive(&mut self, addr: SocketAddr) -> Option<(Bytes, SocketAddr)> {
        if self.paused.contains(&addr) { None } else { self.endpoints.get_mut(&addr)?.datagrams.pop_front() }
    }
}
