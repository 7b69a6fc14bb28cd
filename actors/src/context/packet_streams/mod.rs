//! The table of packet streams: persistent connections that carry packets where UDP is not available. A further,
//! idle stream reveals a crash of this node's successor.
//!
//! This module decides which streams exist. Transport [runs](crate::membership::transport) each of them in a task.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{Backoff, SortedMap};
use memberlist_protocol::membership::{Member, NodeId};

mod stream;

pub(crate) use stream::{PacketStream, Purpose, Remote};

/// Maximum number of packet streams that this node has dialled, including those that are still closing.
const MAX_DIALLED: usize = 256;

/// Number of dialled streams from which each new stream closes the least recently used one. The gap to
/// [`MAX_DIALLED`] leaves room for streams that are closing.
const EVICT_FROM: usize = 192;

/// Number of consecutive failed UDP checks after which the node sends its packets over streams. Each check
/// follows a ping that was answered only over TCP, so random loss rarely causes this many.
const FALLBACK_AFTER: u32 = 3;

/// Maximum delay between two attempts to connect to the watched member, in probe intervals.
const MAX_WATCH_BACKOFF: u32 = 32;

/// The packet streams of one node.
#[derive(Default)]
pub(crate) struct PacketStreams {
    /// The stream for each address and purpose. An older stream stays open for reading until it is idle.
    current: SortedMap<(SocketAddr, Purpose), Rc<PacketStream>>,
    /// The streams that Transport has yet to dial.
    undialled: Vec<Rc<PacketStream>>,
    /// Each dialled stream holds a clone, so the reference count is the number of those streams.
    dialled: Rc<()>,
    /// Counts uses of streams, to find the least recently used stream.
    uses: u64,
    is_tcp_only: bool,
    /// Number of failed UDP checks since the last ack that arrived over UDP.
    udp_failures: u32,
    /// The time from which the next failed UDP check counts.
    next_udp_failure: Option<Instant>,
    watch: Option<Watch>,
}

/// The member to which an idle stream is kept open.
struct Watch {
    id: NodeId,
    addr: SocketAddr,
    /// The delays between dials. `None` until the first dial, after which the node may redial immediately.
    backoff: Option<Backoff>,
    next_dial: Instant,
}

impl PacketStreams {
    pub(crate) fn new(is_tcp_only: bool) -> Self {
        Self { is_tcp_only, ..Self::default() }
    }

    /// Returns whether this node sends its packets over streams, and wants its peers to do the same.
    pub(crate) fn lacks_udp(&self) -> bool {
        self.is_tcp_only || self.has_fallen_back()
    }

    /// Returns whether this node uses streams because it has found UDP to be blocked.
    pub(crate) fn has_fallen_back(&self) -> bool {
        self.udp_failures >= FALLBACK_AFTER
    }

    /// Returns whether one more failed UDP check would cause the fallback.
    pub(crate) fn is_about_to_fall_back(&self) -> bool {
        self.udp_failures == FALLBACK_AFTER - 1
    }

    /// Records whether a ping over UDP was answered. Returns `true` if the node has just fallen back to
    /// streams, or has just returned to UDP.
    ///
    /// Failures within most of a probe `interval` count as one, because a single member without UDP can cause
    /// several before another member's ack arrives.
    pub(crate) fn note_udp(&mut self, works: bool, interval: Duration, now: Instant) -> bool {
        let before = self.has_fallen_back();
        if works || self.is_tcp_only {
            self.udp_failures = 0;
        } else if self.next_udp_failure.is_none_or(|next| now >= next) {
            self.udp_failures = self.udp_failures.saturating_add(1);
            self.next_udp_failure = Some(now + interval * 3 / 4);
        }
        let lacks_udp = self.has_fallen_back();
        if lacks_udp != before {
            self.current.values().for_each(|stream| stream.push_status(lacks_udp));
        }
        lacks_udp != before
    }

    /// Returns the stream that carries packets to `addr`.
    pub(crate) fn get(&self, addr: SocketAddr) -> Option<&Rc<PacketStream>> {
        self.current.get(&(addr, Purpose::Packets))
    }

    /// Returns the streams to `addr`, whatever their purpose.
    pub(crate) fn to(&self, addr: SocketAddr) -> impl Iterator<Item = &Rc<PacketStream>> {
        let streams = self.current.iter_from(&(addr, Purpose::Packets));
        streams.take_while(move |((other, _), _)| *other == addr).map(|(_, stream)| stream)
    }

    fn all(&self) -> impl Iterator<Item = &Rc<PacketStream>> {
        self.current.values()
    }

    /// Returns the stream to `addr`, and creates it if necessary. Returns `None` if too many streams are open.
    pub(crate) fn get_or_dial(&mut self, addr: SocketAddr) -> Option<Rc<PacketStream>> {
        self.uses += 1;
        let stream = match self.get(addr) {
            Some(stream) => stream.clone(),
            None => self.dial(addr, Purpose::Packets)?,
        };
        stream.last_use.set(self.uses);
        Some(stream)
    }

    fn dial(&mut self, addr: SocketAddr, purpose: Purpose) -> Option<Rc<PacketStream>> {
        let dialled = Rc::strong_count(&self.dialled) - 1;
        if dialled >= EVICT_FROM {
            let evictable = self.all().filter(|stream| stream.is_dialled() && !self.is_watched(stream));
            if let Some(oldest) = evictable.min_by_key(|stream| stream.last_use.get()).cloned() {
                self.close(&oldest);
            }
        }
        if dialled >= MAX_DIALLED {
            return None;
        }
        let stream = Rc::new(PacketStream::new(addr, purpose, Some(self.dialled.clone())));
        self.current.insert((addr, purpose), stream.clone());
        self.undialled.push(stream.clone());
        Some(stream)
    }

    pub(crate) fn has_undialled(&self) -> bool {
        !self.undialled.is_empty()
    }

    pub(crate) fn next_undialled(&mut self) -> Option<Rc<PacketStream>> {
        self.undialled.pop()
    }

    /// Adds a stream that the node at `addr` has dialled. It takes the place of any older stream, which the
    /// peer may have given up.
    pub(crate) fn accept(&mut self, addr: SocketAddr, purpose: Purpose) -> Rc<PacketStream> {
        let stream = Rc::new(PacketStream::new(addr, purpose, None));
        self.current.insert((addr, purpose), stream.clone());
        stream
    }

    /// Closes a stream once its queue has been sent. Later packets open a new stream.
    pub(crate) fn close(&mut self, stream: &Rc<PacketStream>) {
        self.remove(stream);
        stream.close();
    }

    /// Removes a stream from the table. Returns `false` if it had already been closed or replaced.
    pub(crate) fn remove(&mut self, stream: &Rc<PacketStream>) -> bool {
        self.is_current(stream) && self.current.remove(&(stream.addr, stream.purpose)).is_some()
    }

    fn is_current(&self, stream: &Rc<PacketStream>) -> bool {
        self.to(stream.addr).any(|current| Rc::ptr_eq(current, stream))
    }

    /// Returns whether the stream must stay open while it is idle.
    pub(crate) fn is_watched(&self, stream: &Rc<PacketStream>) -> bool {
        let is_wanted = self.watch.as_ref().is_some_and(|watch| watch.addr == stream.addr);
        is_wanted && stream.purpose == Purpose::Watch && self.is_current(stream)
    }

    /// Keeps a stream to `member` open, and no longer to the member of the previous call. Call this regularly,
    /// because it also replaces a stream that has ended.
    pub(crate) fn watch(&mut self, member: Option<&Member>, interval: Duration, now: Instant) {
        let Some(Member { id, addr, .. }) = member else { return self.watch = None };
        let same = self.watch.take().filter(|watch| watch.id == *id && watch.addr == *addr);
        let mut watch =
            same.unwrap_or_else(|| Watch { id: id.clone(), addr: *addr, backoff: None, next_dial: now });
        let key = (*addr, Purpose::Watch);
        match self.current.get(&key).map(|stream| (stream.clone(), stream.is_with(id))) {
            Some((_, true)) => (watch.backoff, watch.next_dial) = (None, now),
            // The stream leads to an earlier instance at this address.
            Some((stream, false)) if stream.remote().is_some() && now >= watch.next_dial => {
                self.close(&stream)
            }
            _ => {}
        }
        if !self.current.contains_key(&key) && now >= watch.next_dial {
            watch.next_dial = now + watch.backoff.as_mut().map_or(Duration::ZERO, Backoff::next_delay);
            watch.backoff.get_or_insert(Backoff::new(interval, interval * MAX_WATCH_BACKOFF));
            self.dial(*addr, Purpose::Watch);
        }
        self.watch = Some(watch);
    }

    /// Returns whether connections to `addr` probably pass through a proxy. Without a stream to that address,
    /// this is assumed if all other streams do.
    pub(crate) fn is_proxied(&self, addr: SocketAddr) -> bool {
        let is_proxied = |stream: &Rc<PacketStream>| stream.remote().map(|remote| remote.is_proxied);
        let mut others = self.all().filter_map(is_proxied).peekable();
        self.to(addr).find_map(is_proxied).unwrap_or_else(|| others.peek().is_some() && others.all(|is| is))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(n: usize) -> SocketAddr {
        ([10, 0, 0, 1], n as u16).into()
    }

    #[test]
    fn dialled_streams_are_bounded_and_the_least_recently_used_are_closed() {
        let mut streams = PacketStreams::new(true);
        let mut running = Vec::new();
        for n in 1..=MAX_DIALLED {
            running.push(streams.get_or_dial(addr(n)).unwrap());
            streams.get_or_dial(addr(1));
        }
        assert_eq!(streams.all().count(), EVICT_FROM);
        assert!(streams.get(addr(1)).is_some() && streams.get(addr(2)).is_none());
        assert!(streams.get_or_dial(addr(1000)).is_none(), "the closed streams are still running");
        while streams.next_undialled().is_some() {}
        running.clear();
        assert!(streams.get_or_dial(addr(1000)).is_some());
    }

    #[test]
    fn node_falls_back_after_consecutive_udp_failures_and_returns_at_the_first_ack() {
        let (mut streams, start, second) =
            (PacketStreams::new(false), Instant::now(), Duration::from_secs(1));
        let mut note =
            |at: u32, works| (streams.note_udp(works, second, start + at * second), streams.lacks_udp());
        for (at, works) in [(0, false), (1, false), (1, false), (1, false), (2, true), (3, false), (4, false)]
        {
            assert_eq!(note(at, works), (false, false), "after {at} s");
        }
        assert_eq!(
            [note(5, false), note(6, false), note(7, true)],
            [(true, true), (false, true), (true, false)]
        );
    }

    #[test]
    fn watch_redials_with_a_growing_delay() {
        let (mut streams, start, second) =
            (PacketStreams::new(false), Instant::now(), Duration::from_secs(1));
        let member = Member::new(NodeId::new("n", 1), addr(1), 1, start);
        let dials = (0..100).filter(|n| {
            streams.watch(Some(&member), second, start + *n * second);
            streams.next_undialled().is_some_and(|stream| streams.remove(&stream))
        });
        assert_eq!(dials.collect::<Vec<_>>(), [0, 1, 2, 4, 8, 16, 32, 64, 96]);
    }
}
