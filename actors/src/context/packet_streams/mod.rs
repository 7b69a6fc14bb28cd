//! The table of *packet streams*: persistent TCP connections that carry packets where UDP is not available.
//!
//! The node also keeps an idle stream open to one *watched* member, its successor on the ring of members. If that
//! member crashes, the stream closes, which reveals the crash.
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
    /// Each dialled stream holds a clone, so the reference count tells how many of those streams exist.
    dial_token: Rc<()>,
    /// Counts uses of streams, to find the least recently used stream.
    use_count: u64,
    is_tcp_only: bool,
    /// Number of failed UDP checks since the last ack that arrived over UDP.
    udp_failures: u32,
    /// See [`note_udp`](Self::note_udp).
    udp_failures_ignored_until: Option<Instant>,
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

impl Watch {
    fn new(member: &Member, now: Instant) -> Self {
        Self { id: member.id.clone(), addr: member.addr, backoff: None, next_dial: now }
    }

    fn may_dial(&self, now: Instant) -> bool {
        now >= self.next_dial
    }

    /// Records a dial, and sets the earliest time of the next one. The first retry is immediate.
    fn note_dial(&mut self, probe_interval: Duration, now: Instant) {
        if let Some(backoff) = &mut self.backoff {
            self.next_dial = now + backoff.next_delay();
        } else {
            self.next_dial = now;
            self.backoff = Some(Backoff::new(probe_interval, probe_interval * MAX_WATCH_BACKOFF));
        }
    }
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
    /// streams, or has just returned to UDP. The peers of all streams are then notified of the switch.
    ///
    /// Failures within three quarters of a `probe_interval` count as one, because a single member without UDP can cause
    /// several before another member's ack arrives. A TCP-only node counts none, because it uses streams anyway.
    pub(crate) fn note_udp(&mut self, is_answered: bool, probe_interval: Duration, now: Instant) -> bool {
        let had_fallen_back = self.has_fallen_back();
        if is_answered || self.is_tcp_only {
            self.udp_failures = 0;
        } else if self.udp_failures_ignored_until.is_none_or(|until| now >= until) {
            self.udp_failures = self.udp_failures.saturating_add(1);
            self.udp_failures_ignored_until = Some(now + probe_interval * 3 / 4);
        }

        let has_fallen_back = self.has_fallen_back();
        let has_switched = has_fallen_back != had_fallen_back;
        if has_switched {
            for stream in self.all() {
                stream.push_status(has_fallen_back);
            }
        }
        has_switched
    }

    /// Returns the stream that carries packets to `addr`.
    pub(crate) fn get(&self, addr: SocketAddr) -> Option<&Rc<PacketStream>> {
        self.current.get(&(addr, Purpose::Packets))
    }

    /// Returns the streams to `addr`, whatever their purpose.
    pub(crate) fn to(&self, addr: SocketAddr) -> impl Iterator<Item = &Rc<PacketStream>> {
        // The table is sorted by address, and `Packets` is the first purpose.
        let entries = self.current.iter_from(&(addr, Purpose::Packets));
        entries.take_while(move |((entry_addr, _), _)| *entry_addr == addr).map(|(_, stream)| stream)
    }

    fn all(&self) -> impl Iterator<Item = &Rc<PacketStream>> {
        self.current.values()
    }

    /// Returns the stream to `addr`, and creates it if necessary. Returns `None` if too many streams are open.
    pub(crate) fn get_or_dial(&mut self, addr: SocketAddr) -> Option<Rc<PacketStream>> {
        self.use_count += 1;
        let stream = match self.get(addr) {
            Some(stream) => stream.clone(),
            None => self.dial(addr, Purpose::Packets)?,
        };
        stream.last_use.set(self.use_count);
        Some(stream)
    }

    /// Creates a stream for Transport to dial. Near the limit, first closes the least recently used stream. Returns
    /// `None` if too many streams are open, because a closed stream still counts until its task has ended.
    fn dial(&mut self, addr: SocketAddr, purpose: Purpose) -> Option<Rc<PacketStream>> {
        // One reference is the table's own.
        let dialled_count = Rc::strong_count(&self.dial_token) - 1;
        if dialled_count >= EVICT_FROM {
            self.close_least_recently_used();
        }
        if dialled_count >= MAX_DIALLED {
            return None;
        }

        let dial_token = self.dial_token.clone();
        let stream = Rc::new(PacketStream::new(addr, purpose, Some(dial_token)));
        self.current.insert((addr, purpose), stream.clone());
        self.undialled.push(stream.clone());
        Some(stream)
    }

    fn close_least_recently_used(&mut self) {
        let evictable = self.all().filter(|stream| stream.is_dialled() && !self.is_watched(stream));
        let oldest = evictable.min_by_key(|stream| stream.last_use.get()).cloned();
        if let Some(stream) = oldest {
            self.close(&stream);
        }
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
        if !self.is_current(stream) {
            return false;
        }
        self.current.remove(&(stream.addr, stream.purpose)).is_some()
    }

    fn is_current(&self, stream: &Rc<PacketStream>) -> bool {
        self.to(stream.addr).any(|current| Rc::ptr_eq(current, stream))
    }

    /// Returns whether the stream must stay open while it is idle.
    pub(crate) fn is_watched(&self, stream: &Rc<PacketStream>) -> bool {
        let is_to_watched_member = self.watch.as_ref().is_some_and(|watch| watch.addr == stream.addr);
        is_to_watched_member && stream.purpose == Purpose::Watch && self.is_current(stream)
    }

    /// Keeps a stream to `member` open, and no longer to the member of the previous call. Call this regularly,
    /// because it also replaces a stream that has ended.
    pub(crate) fn watch(&mut self, member: Option<&Member>, probe_interval: Duration, now: Instant) {
        let previous = self.watch.take();
        let Some(member) = member else { return };

        // The backoff carries over only while the watched member stays the same.
        let mut watch = match previous {
            Some(watch) if watch.id == member.id && watch.addr == member.addr => watch,
            _ => Watch::new(member, now),
        };

        let key = (member.addr, Purpose::Watch);
        if let Some(stream) = self.current.get(&key).cloned() {
            self.review_watch_stream(&stream, &mut watch, now);
        }

        // The review may have closed the stream.
        if !self.current.contains_key(&key) && watch.may_dial(now) {
            watch.note_dial(probe_interval, now);
            self.dial(member.addr, Purpose::Watch);
        }
        self.watch = Some(watch);
    }

    /// Ends the backoff if `stream` leads to the watched member. Closes a stream to another instance at the same
    /// address, but only once a replacement may be dialled.
    fn review_watch_stream(&mut self, stream: &Rc<PacketStream>, watch: &mut Watch, now: Instant) {
        if stream.is_with(&watch.id) {
            watch.backoff = None;
            watch.next_dial = now;
            return;
        }

        let has_completed_handshake = stream.remote().is_some();
        if has_completed_handshake && watch.may_dial(now) {
            self.close(stream);
        }
    }

    /// Returns whether connections to `addr` probably pass through a proxy. Without an established stream to that
    /// address, this is assumed if all other established streams do.
    pub(crate) fn is_proxied(&self, addr: SocketAddr) -> bool {
        if let Some(remote) = self.to(addr).find_map(|stream| stream.remote()) {
            return remote.is_proxied;
        }

        let mut remotes = self.all().filter_map(|stream| stream.remote()).peekable();
        let has_remotes = remotes.peek().is_some();
        has_remotes && remotes.all(|remote| remote.is_proxied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn addr(port: usize) -> SocketAddr {
        ([10, 0, 0, 1], port as u16).into()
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
        let mut streams = PacketStreams::new(false);
        let start = Instant::now();
        let mut note = |seconds: u32, is_answered| {
            let has_switched = streams.note_udp(is_answered, SECOND, start + seconds * SECOND);
            (has_switched, streams.lacks_udp())
        };

        let checks = [(0, false), (1, false), (1, false), (1, false), (2, true), (3, false), (4, false)];
        for (seconds, is_answered) in checks {
            assert_eq!(note(seconds, is_answered), (false, false), "after {seconds} s");
        }
        assert_eq!(
            [note(5, false), note(6, false), note(7, true)],
            [(true, true), (false, true), (true, false)]
        );
    }

    #[test]
    fn watch_redials_with_a_growing_delay() {
        let mut streams = PacketStreams::new(false);
        let start = Instant::now();
        let member = Member::new(NodeId::new("n", 1), addr(1), 1, start);

        let mut dial_times = Vec::new();
        for seconds in 0..100 {
            streams.watch(Some(&member), SECOND, start + seconds * SECOND);
            if let Some(stream) = streams.next_undialled() {
                assert!(streams.remove(&stream));
                dial_times.push(seconds);
            }
        }
        assert_eq!(dial_times, [0, 1, 2, 4, 8, 16, 32, 64, 96]);
    }
}
