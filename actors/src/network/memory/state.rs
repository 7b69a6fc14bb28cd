//! The state of a network in memory: links, endpoints, streams, and the schedule of deliveries.
//! Ordered maps only, so that no iteration depends on the process; but for the links, which are looked up for each
//! datagram, by a hash that is the same in each process, and whose order nothing depends on.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::BuildHasherDefault;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::stream::{Answer, Dial, FIRST_EPHEMERAL_PORT, Side};
use super::tap::Tap;
use super::{Stats, Work};
use crate::network::link::{Fate, Link, LinkHistory};
use crate::network::random::Chance;
use crate::test_hooks::process::Process;
use crate::test_hooks::trace::Trace;

/// The most datagrams that wait at one endpoint: about what a 4 MiB receive buffer of the kernel holds.
const QUEUE: usize = 4096;

/// The most that UDP carries over IPv4.
const MAX_DATAGRAM: usize = 65_507;

/// The first port that is given for port 0: above the privileged ones.
const FIRST_PORT: u16 = 1024;

/// The direction from one address to another.
pub(super) type Pair = (SocketAddr, SocketAddr);

#[derive(Default)]
pub(super) struct MemoryState {
    pub(super) chance: Chance,
    pub(super) trace: Option<Trace>,
    pub(super) tap: Option<Tap>,
    pub(super) stats: Stats,
    pub(super) default: Link,
    pub(super) links: HashMap<Pair, Link, BuildHasherDefault<DefaultHasher>>,
    /// Links from an address, and to one, where a pair has none of its own.
    pub(super) outward: BTreeMap<SocketAddr, Link>,
    pub(super) inward: BTreeMap<SocketAddr, Link>,
    /// Cuts and mends, which take precedence over the links.
    pub(super) cuts: BTreeMap<Pair, bool>,
    /// Hosts that are cut off, whatever their links say.
    pub(super) unplugged: BTreeSet<SocketAddr>,
    pub(super) paused: BTreeSet<SocketAddr>,
    /// Hosts with a slow processor, and its index in `processors`.
    pub(super) slow: BTreeMap<SocketAddr, usize>,
    pub(super) processors: Vec<Processor>,
    /// Hosts whose processes are late to read.
    pub(super) starved: BTreeMap<SocketAddr, LateReader>,
    /// Hosts that cannot send.
    pub(super) failing: BTreeMap<SocketAddr, io::ErrorKind>,
    /// The history of links on which a datagram's fate depends on earlier ones.
    histories: BTreeMap<Pair, LinkHistory>,
    pub(super) hash_order: bool,
    /// The starts of nodes so far, by name and seed.
    pub(super) starts: BTreeMap<(String, u64), u64>,

    pub(super) endpoints: BTreeMap<SocketAddr, BoundEndpoint>,
    pub(super) streams: BTreeMap<u64, [Side; 2]>,
    next_id: u64,
    next_port: BTreeMap<IpAddr, u16>,
    pub(super) next_ephemeral: u16,

    /// Deliveries that are on their way, and whether a slow processor has handled each.
    schedule: BTreeMap<(Instant, u64), (Delivery, bool)>,
    sequence: u64,
    /// Deliveries that fell due on a cut link, or to a paused dialler, in that order.
    pub(super) held: BTreeMap<Pair, VecDeque<Delivery>>,
    /// The time at which the driver wakes; none while it runs or has nothing to wait for.
    armed: Option<Instant>,
    pub(super) driven: bool,

    // The tasks to wake and the dials to answer once the lock is released.
    pub(super) woken: Vec<Waker>,
    pub(super) answers: Vec<(Answer, io::Result<u64>)>,
    pub(super) earlier: bool,
}

/// The queues of one bound address.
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

/// A processor that takes up one arrival after the other.
pub(super) struct Processor {
    pub(super) work: Work,
    /// The time at which it has handled all arrivals so far.
    pub(super) free: Instant,
}

/// A process that reads late all that has come until then.
pub(super) struct LateReader {
    /// How long arrivals wait for it.
    pub(super) late: Range<Duration>,
    /// The time at which it reads next.
    pub(super) reads: Instant,
}

/// Something that is on its way.
pub(super) enum Delivery {
    Datagram {
        payload: Bytes,
        from: SocketAddr,
        to: SocketAddr,
    },
    /// The next item on its way to one side of a stream. With `again` it is a retransmission after
    /// a loss.
    Item {
        stream: u64,
        side: usize,
        again: bool,
        bytes: usize,
    },
    /// The request of a dial, and its answer.
    Syn(Dial),
    SynAck(Dial, Result<(), io::ErrorKind>),
}

// Links and the schedule.
impl MemoryState {
    pub(super) fn new(seed: u64) -> Self {
        Self { chance: Chance::new(seed), next_ephemeral: FIRST_EPHEMERAL_PORT, ..Self::default() }
    }

    pub(super) fn link(&self, pair: Pair) -> &Link {
        let of_host = || self.outward.get(&pair.0).or_else(|| self.inward.get(&pair.1));
        self.links.get(&pair).or_else(of_host).unwrap_or(&self.default)
    }

    /// The latency of one delivery, by chance.
    pub(super) fn latency(&mut self, pair: Pair) -> Duration {
        let latency = self.link(pair).latency.clone();
        self.chance.between(latency)
    }

    fn is_cut(&self, pair: Pair) -> bool {
        self.is_cut_unless(pair, self.link(pair).cut)
    }

    /// Whether a pair is cut, with `link` for whether its link is.
    fn is_cut_unless(&self, pair: Pair, link: bool) -> bool {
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
        self.send_on(delay, delivery);
    }

    fn send_on(&mut self, delay: Duration, delivery: Delivery) {
        let due = Instant::now() + delay;
        self.schedule.insert((due, self.sequence), (delivery, false));
        self.sequence += 1;
        self.earlier |= self.armed.is_none_or(|armed| due < armed);
    }

    /// Makes the deliveries that are due. Returns the time of the next one.
    pub(super) fn deliver_due(&mut self, now: Instant) -> Option<Instant> {
        let mut due = Vec::new();
        while let Some(first) = self.schedule.first_entry()
            && first.key().0 <= now
        {
            due.push(first.remove_entry());
        }
        if self.hash_order {
            due.into_iter().collect::<HashMap<_, _>>().into_values().for_each(|each| self.arrive(each));
        } else {
            due.into_iter().for_each(|(_, each)| self.arrive(each));
        }
        self.armed = self.schedule.first_key_value().map(|(&(due, _), _)| due);
        // The driver is about to look at `armed` itself.
        self.earlier = false;
        self.armed
    }

    /// Makes a delivery, or schedules it again for the time at which a slow host takes it up.
    fn arrive(&mut self, (delivery, done): (Delivery, bool)) {
        let to = match &delivery {
            _ if done || self.slow.is_empty() && self.starved.is_empty() => None,
            Delivery::Datagram { to, payload, .. } => Some((*to, payload.len())),
            Delivery::Item { stream, side, bytes, .. } => {
                self.streams.get(stream).map(|sides| (sides[*side].bound, *bytes))
            }
            // The kernel answers dials.
            Delivery::Syn(_) | Delivery::SynAck(..) => None,
        };
        let Some(due) = to.and_then(|(to, bytes)| self.taken_up(to, bytes)) else {
            return self.deliver(delivery);
        };
        self.schedule.insert((due, self.sequence), (delivery, true));
        self.sequence += 1;
    }

    /// The time at which a slow host takes up what arrives now.
    fn taken_up(&mut self, to: SocketAddr, bytes: usize) -> Option<Instant> {
        let now = Instant::now();
        if let Some(LateReader { late, reads }) = self.starved.get_mut(&to) {
            if *reads < now + late.start {
                *reads = now + self.chance.between(late.clone());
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
        };
        let waits = match &delivery {
            // Loss was decided when it was sent.
            Delivery::Datagram { .. } => false,
            Delivery::Item { stream, side, .. } => {
                self.is_cut(pair) || self.link(pair).mute && self.is_open(*stream, *side)
            }
            // A stopped host neither dials nor gets the answer; its kernel answers dials for it.
            Delivery::Syn(dial) | Delivery::SynAck(dial, _) => {
                self.is_cut(pair) || self.paused.contains(&dial.from)
            }
        };
        if waits {
            self.hold(pair, delivery);
            return;
        }
        let Some(delivery) = self.shake_hands(pair, delivery) else { return };
        match delivery {
            Delivery::Datagram { payload, from, to } => self.arrive_datagram(payload, from, to),
            Delivery::Item { stream, side, again, .. } => self.transmit(stream, side, again),
            Delivery::Syn(dial) => self.arrive_syn(dial),
            Delivery::SynAck(dial, outcome) => self.arrive_syn_ack(dial, outcome),
        }
    }

    fn hold(&mut self, pair: Pair, delivery: Delivery) {
        let held = self.held.entry(pair).or_default();
        // Dials that were given up are removed: in a long cut there are many.
        held.retain(|each| match each {
            Delivery::Syn(dial) | Delivery::SynAck(dial, _) => !dial.answer.is_closed(),
            Delivery::Item { .. } | Delivery::Datagram { .. } => true,
        });
        held.push_back(delivery);
    }

    /// Schedules held deliveries of links that work again.
    pub(super) fn release(&mut self) {
        for pair in self.held.keys().copied().collect::<Vec<_>>() {
            self.release_one(pair);
        }
    }

    /// Schedules the held deliveries of one link, if it works again.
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
        self.fell(id);
        bound.accepted.into_iter().for_each(|(stream, _)| self.abandon(stream, 1));
    }

    pub(super) fn fresh_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    pub(super) fn send(&mut self, datagram: &[u8], from: SocketAddr, to: SocketAddr) -> io::Result<()> {
        if datagram.len() > MAX_DATAGRAM {
            let error = format!("datagram of {} bytes, the limit is {MAX_DATAGRAM}", datagram.len());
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
        if self.is_cut_unless(pair, link.cut) {
            self.stats.cut += 1;
            self.record("lost", pair, datagram);
            return Ok(());
        }
        let mut none = LinkHistory::default();
        let history = if link.has_history() { self.histories.entry(pair).or_default() } else { &mut none };
        let arrivals = match link.carry(datagram, history, &mut self.chance) {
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
            self.send_on(delay, Delivery::Datagram { payload, from, to });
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
