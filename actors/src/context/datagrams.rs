//! The queue of user messages that are sent as datagrams.
//!
//! Messages for the same node are packed into shared packets as they are queued. Each message is therefore
//! copied once and needs no allocation.
//!
//! When a peer's handler queues are full, the peer requests a pause. This node then sends no user datagrams
//! to that peer for a few milliseconds. If this queue fills up as a result, senders get an error. Pings
//! bypass this queue, so user traffic never delays them.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard};
use std::task::Waker;
use std::time::Instant;

use bytes::Bytes;
use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::util::timer_queue::TimerQueue;
use memberlist_protocol::wire::bundle::{Bundler, part_len};
use memberlist_protocol::wire::native::around_direct;

use crate::public_types::SendError;
use crate::runtime::inbox::keep_waker;

/// Maximum number of queued messages per node.
const MAX_MESSAGES_PER_NODE: usize = 8192;

/// Maximum number of queued bytes per node.
const MAX_BYTES_PER_NODE: usize = 1 << 20;

/// Maximum number of queued bytes for all nodes together.
const MAX_BYTES: usize = 32 << 20;

/// Maximum number of buffers kept for reuse.
const MAX_SPARE_BUFFERS: usize = 64;

/// An untyped message that is sent as a datagram once its recipient has answered a ping.
pub(crate) struct UntypedDatagram {
    pub(crate) to: Target,
    pub(crate) bytes: Bytes,
}

/// The destination of a datagram.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) addr: SocketAddr,
    /// The ID of the intended recipient. If `None`, any node at the destination address may receive the
    /// datagram.
    pub(crate) id: Option<NodeId>,
    /// The instance number of the recipient, if known. The datagram is encrypted for that instance.
    pub(crate) run: u64,
}

/// A packet of messages for one node.
pub(crate) struct DatagramPacket {
    pub(crate) to: Target,
    pub(crate) parts: Bundler,
}

/// The queued packets for one node.
#[derive(Default)]
struct NodeQueue {
    packets: VecDeque<DatagramPacket>,
    messages: usize,
    bytes: usize,
}

/// Identifies a destination by its address and instance number.
type Key = (SocketAddr, u64);

/// The queued datagram packets for all destination nodes.
#[derive(Default)]
struct DatagramQueue {
    /// The non-empty queues, by node.
    nodes: SortedMap<Key, NodeQueue>,
    /// The destination nodes that have queued packets and are not paused, in round-robin order.
    ready: VecDeque<Key>,
    /// The destination nodes that have asked this node to pause sending, ordered by the time at which each
    /// pause ends.
    held: TimerQueue<Key>,
    bytes: usize,
    spare: Vec<Vec<u8>>,
    waker: Option<Waker>,
    closed: bool,
}

/// The queue of outgoing user messages that are sent as datagrams.
pub(crate) struct UserDatagrams {
    waiting: Mutex<DatagramQueue>,
    /// The length of this node's name in bytes, which is needed to compute the size of a packet header.
    name: usize,
}

impl UserDatagrams {
    /// Creates an empty queue. `name` is the local node's name.
    pub(crate) fn new(name: &str) -> Self {
        Self { waiting: Mutex::default(), name: name.len() }
    }

    /// Queues a message for `to`. The message is appended to the last queued packet for that target if it
    /// fits. Otherwise, it starts a new packet of at most `max` bytes.
    pub(crate) fn push(&self, to: &Target, kind: &str, bytes: &[u8], max: usize) -> Result<(), SendError> {
        let room = self.check(to, kind, bytes.len(), max)?;
        let mut waiting = self.lock();
        if waiting.closed {
            return Err(SendError::Stopped);
        }
        if !waiting.has_room(key(to), part_len(kind.len(), bytes.len())) {
            return Err(SendError::Full);
        }
        if waiting.put(to, kind, bytes, room) {
            let waker = waiting.waker.take();
            drop(waiting);
            waker.into_iter().for_each(Waker::wake);
        }
        Ok(())
    }

    /// Checks that a message of `len` bytes fits into a packet for `to`. Returns the packet's payload
    /// capacity.
    pub(crate) fn check(&self, to: &Target, kind: &str, len: usize, max: usize) -> Result<usize, SendError> {
        let room = max.saturating_sub(self.header_len(to));
        if part_len(kind.len(), len) > room {
            return Err(SendError::TooLarge { len, max: room.saturating_sub(part_len(kind.len(), 0)) });
        }
        Ok(room)
    }

    /// Returns the size of the packet header, in bytes.
    fn header_len(&self, to: &Target) -> usize {
        around_direct(self.name, to.id.as_ref().map_or(0, |id| id.name().len()))
    }

    /// Queues an untyped message. `usual` is the normal packet size, in bytes. A message that does not fit
    /// into such a packet is sent in a separate packet of up to `longest` bytes.
    pub(crate) fn push_bytes(
        &self,
        to: &Target,
        bytes: &[u8],
        usual: usize,
        longest: usize,
    ) -> Result<(), SendError> {
        let needed = self.header_len(to) + part_len(0, bytes.len());
        self.push(to, "", bytes, needed.clamp(usual, longest))
    }

    /// Takes up to `max_packets` packets, all for the same node. Nodes are served round-robin.
    pub(crate) fn next_some(&self, max_packets: usize) -> VecDeque<DatagramPacket> {
        let mut waiting = self.lock();
        let Some(key) = waiting.ready.pop_front() else { return VecDeque::new() };
        let Some(node) = waiting.nodes.get_mut(&key) else { return VecDeque::new() };
        let rest = node.packets.split_off(max_packets.min(node.packets.len()));
        let packets = std::mem::replace(&mut node.packets, rest);
        let bytes = packets.iter().map(|packet| packet.parts.as_bytes().len()).sum::<usize>();
        node.messages -= packets.iter().map(|packet| packet.parts.parts()).sum::<usize>();
        node.bytes -= bytes;
        if node.packets.is_empty() {
            waiting.nodes.remove(&key);
        } else {
            waiting.ready.push_back(key);
        }
        waiting.bytes -= bytes;
        packets
    }

    /// Puts a packet back at the front of its queue after it could not be sent.
    pub(crate) fn put_back(&self, packet: DatagramPacket) {
        let mut waiting = self.lock();
        if waiting.closed {
            return;
        }
        let (key, bytes) = (key(&packet.to), packet.parts.as_bytes().len());
        let held = waiting.held.get(&key).is_some();
        let node = waiting.nodes.entry(key).or_default();
        let first = node.packets.is_empty() && !held;
        node.messages += packet.parts.parts();
        node.bytes += bytes;
        node.packets.push_front(packet);
        if first {
            waiting.ready.push_front(key);
        }
        waiting.bytes += bytes;
    }

    /// Pauses sending to a node until `until`, replacing any earlier pause.
    pub(crate) fn hold(&self, addr: SocketAddr, run: u64, until: Instant) {
        let mut waiting = self.lock();
        if waiting.closed {
            return;
        }
        let key = (addr, run);
        if waiting.held.get(&key).is_none() {
            waiting.ready.retain(|ready| *ready != key);
        }
        waiting.held.set(key, until);
    }

    /// Returns the time at which the earliest pause of a destination ends, or `None` if no destination is
    /// paused.
    pub(crate) fn held_until(&self) -> Option<Instant> {
        self.lock().held.next_due()
    }

    /// Recycles the buffer of a sent packet.
    pub(crate) fn done(&self, packet: DatagramPacket) {
        let mut waiting = self.lock();
        if waiting.spare.len() < MAX_SPARE_BUFFERS && !waiting.closed {
            waiting.spare.push(packet.parts.into_bytes());
        }
    }

    /// Returns the number of queued messages.
    pub(crate) fn len(&self) -> usize {
        self.lock().nodes.values().map(|node| node.messages).sum()
    }

    /// Returns whether a packet is ready to send. If not, `waker` is woken when a packet is queued.
    pub(crate) fn is_ready(&self, now: Instant, waker: &Waker) -> bool {
        let mut waiting = self.lock();
        waiting.release(now);
        if !waiting.ready.is_empty() {
            return true;
        }
        keep_waker(&mut waiting.waker, waker);
        false
    }

    /// Drops all queued messages and refuses new messages.
    pub(crate) fn close(&self) {
        let mut waiting = self.lock();
        *waiting = DatagramQueue { closed: true, ..DatagramQueue::default() };
    }

    fn lock(&self) -> MutexGuard<'_, DatagramQueue> {
        lock(&self.waiting)
    }
}

impl DatagramQueue {
    fn has_room(&self, key: Key, bytes: usize) -> bool {
        let node = self.nodes.get(&key).map_or((0, 0), |node| (node.messages, node.bytes));
        self.bytes + bytes <= MAX_BYTES
            && node.0 < MAX_MESSAGES_PER_NODE
            && node.1 + bytes <= MAX_BYTES_PER_NODE
    }

    /// Adds a message to the queue. Returns true if this makes the destination ready for sending, in which
    /// case the Transport actor must be woken.
    fn put(&mut self, to: &Target, kind: &str, bytes: &[u8], room: usize) -> bool {
        let Self { nodes, held, spare, .. } = self;
        let key = key(to);
        let node = nodes.entry(key).or_default();
        node.messages += 1;
        if let Some(packet) = node.packets.back_mut()
            && packet.to.id == to.id
        {
            let before = packet.parts.as_bytes().len();
            if packet.parts.push(kind, bytes, room) {
                let more = packet.parts.as_bytes().len() - before;
                node.bytes += more;
                self.bytes += more;
                return false;
            }
        }
        let mut parts = Bundler::reuse(spare.pop().unwrap_or_default());
        parts.push(kind, bytes, room);
        let more = parts.as_bytes().len();
        let first = node.packets.is_empty() && held.get(&key).is_none();
        node.bytes += more;
        node.packets.push_back(DatagramPacket { to: to.clone(), parts });
        self.bytes += more;
        if first {
            self.ready.push_back(key);
        }
        first
    }

    /// Resumes sending to the destinations whose requested pause has expired.
    fn release(&mut self, now: Instant) {
        while let Some(key) = self.held.pop_due(now) {
            if self.nodes.contains_key(&key) {
                self.ready.push_back(key);
            }
        }
    }
}

fn key(to: &Target) -> Key {
    (to.addr, to.run)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 200;

    fn to(host: u8) -> Target {
        let id = NodeId::new(format!("n{host}").as_str(), 7);
        Target { addr: ([10, 0, 0, host], 1).into(), run: id.run(), id: Some(id) }
    }

    fn next(datagrams: &UserDatagrams) -> Option<DatagramPacket> {
        datagrams.next_some(1).pop_front()
    }

    fn sizes(datagrams: &UserDatagrams) -> Vec<(u8, usize)> {
        let packets = std::iter::from_fn(|| next(datagrams));
        let host = |packet: &DatagramPacket| match packet.to.addr.ip() {
            std::net::IpAddr::V4(ip) => ip.octets()[3],
            std::net::IpAddr::V6(_) => 0,
        };
        packets.map(|packet| (host(&packet), packet.parts.parts())).collect()
    }

    fn is_empty(datagrams: &UserDatagrams) -> bool {
        let waiting = datagrams.lock();
        (waiting.bytes, waiting.nodes.len(), waiting.ready.len(), waiting.held.len()) == (0, 0, 0, 0)
    }

    #[test]
    fn messages_for_one_node_share_packets_even_if_others_are_between_them() {
        let datagrams = UserDatagrams::new("me");
        for n in 0..60 {
            datagrams.push(&to(n % 3), "k", &[n; 20], MAX).unwrap();
        }
        assert_eq!(datagrams.len(), 60);
        let sizes = sizes(&datagrams);
        assert_eq!(sizes, [(0, 7), (1, 7), (2, 7), (0, 7), (1, 7), (2, 7), (0, 6), (1, 6), (2, 6)]);
        assert!(is_empty(&datagrams));
    }

    #[test]
    fn datagram_queue_refuses_the_newest_beyond_its_bounds_and_loses_nothing() {
        let datagrams = UserDatagrams::new("me");
        let taken =
            (0..MAX_MESSAGES_PER_NODE + 5).filter(|_| datagrams.push(&to(1), "", b"x", MAX).is_ok()).count();
        assert_eq!(taken, MAX_MESSAGES_PER_NODE);
        assert!(matches!(datagrams.push(&to(1), "", b"x", MAX), Err(SendError::Full)));
        assert!(datagrams.push(&to(2), "", b"x", MAX).is_ok(), "the limit should apply per node");
        assert_eq!(
            sizes(&datagrams).iter().map(|(_, parts)| parts).sum::<usize>(),
            MAX_MESSAGES_PER_NODE + 1
        );
        let (large, mut taken) = (vec![0; 60_000], [0; 60]);
        for host in 0..60 {
            while datagrams.push(&to(host), "", &large, 65_000).is_ok() {
                taken[usize::from(host)] += 1;
            }
        }
        assert_eq!(taken[0], MAX_BYTES_PER_NODE / part_len(0, large.len()));
        assert_eq!(taken.iter().sum::<usize>(), MAX_BYTES / part_len(0, large.len()));
    }

    #[test]
    fn too_large_error_names_a_length_that_fits() {
        let datagrams = UserDatagrams::new("me");
        let Err(SendError::TooLarge { len: 500, max }) = datagrams.push(&to(1), "kind", &[0; 500], MAX)
        else {
            panic!()
        };
        assert!(datagrams.push(&to(1), "kind", &vec![0; max + 1], MAX).is_err());
        assert!(datagrams.push(&to(1), "kind", &vec![0; max], MAX).is_ok());
        assert!(datagrams.push(&to(1), "kind", b"", 5).is_err(), "the names alone can exceed the limit");
    }

    #[test]
    fn oversized_message_gets_its_own_packet() {
        let datagrams = UserDatagrams::new("me");
        let long = MAX + 50;
        for len in [5, long, 5, 5, long, long] {
            let max = if len == long { datagrams.header_len(&to(1)) + part_len(0, len) } else { MAX };
            datagrams.push(&to(1), "", &vec![7; len], max).unwrap();
        }
        assert_eq!(sizes(&datagrams), [(1, 1), (1, 1), (1, 2), (1, 1), (1, 1)]);
    }

    #[test]
    fn packet_that_is_put_back_is_sent_next() {
        let datagrams = UserDatagrams::new("me");
        for n in 0..10 {
            datagrams.push(&to(1), "", &[n; 50], MAX).unwrap();
        }
        datagrams.push(&to(2), "", b"2", MAX).unwrap();
        let packet = next(&datagrams).unwrap();
        let first = packet.parts.as_bytes().to_vec();
        datagrams.put_back(packet);
        let bytes: Vec<_> =
            std::iter::from_fn(|| next(&datagrams)).map(|p| p.parts.as_bytes().to_vec()).collect();
        let of_one = bytes.iter().filter(|bytes| bytes.len() > 10).collect::<Vec<_>>();
        assert_eq!((of_one.len(), of_one[0]), (4, &first));
        assert!(is_empty(&datagrams));
    }

    #[test]
    fn nodes_are_served_round_robin_in_batches() {
        let datagrams = UserDatagrams::new("me");
        for n in 0..20 {
            datagrams.push(&to(1), "", &[n; 150], MAX).unwrap();
        }
        datagrams.push(&to(2), "", b"2", MAX).unwrap();
        let lens = std::iter::from_fn(|| Some(datagrams.next_some(16).len()).filter(|len| *len > 0));
        assert_eq!(lens.collect::<Vec<_>>(), [16, 1, 4]);
        assert!(is_empty(&datagrams));
    }

    #[test]
    fn paused_node_is_sent_nothing_for_a_while_and_others_do_not_wait() {
        let (datagrams, now) = (UserDatagrams::new("me"), Instant::now());
        let ms = |n| now + std::time::Duration::from_millis(n);
        datagrams.push(&to(1), "", b"1", MAX).unwrap();
        let addr = to(1).addr;
        datagrams.hold(addr, 7, ms(10));
        datagrams.hold(addr, 7, ms(5));
        datagrams.hold(to(3).addr, 7, ms(9));
        datagrams.push(&to(1), "", b"2", MAX).unwrap();
        datagrams.push(&to(2), "", b"3", MAX).unwrap();
        assert_eq!(
            (sizes(&datagrams), datagrams.len(), datagrams.held_until()),
            (vec![(2, 1)], 2, Some(ms(5)))
        );
        assert!(!datagrams.is_ready(ms(4), Waker::noop()));
        assert!(datagrams.is_ready(ms(5), Waker::noop()));
        assert_eq!((sizes(&datagrams), datagrams.held_until()), (vec![(1, 2)], Some(ms(9))));
        assert!(!datagrams.is_ready(ms(9), Waker::noop()) && is_empty(&datagrams));
    }

    #[test]
    fn instances_at_the_same_address_get_separate_packets() {
        let datagrams = UserDatagrams::new("me");
        datagrams.push(&to(1), "", b"1", MAX).unwrap();
        let other = Target { id: None, ..to(1) };
        datagrams.push(&other, "", b"2", MAX).unwrap();
        datagrams.push(&Target { run: 8, ..to(1) }, "", b"3", MAX).unwrap();
        assert_eq!(sizes(&datagrams), [(1, 1), (1, 1), (1, 1)]);
    }

    #[test]
    fn closed_queue_refuses_messages_and_is_empty() {
        let datagrams = UserDatagrams::new("me");
        datagrams.push(&to(1), "", b"1", MAX).unwrap();
        datagrams.close();
        assert!(matches!(datagrams.push(&to(1), "", b"2", MAX), Err(SendError::Stopped)));
        assert!(next(&datagrams).is_none() && !datagrams.is_ready(Instant::now(), Waker::noop()));
    }
}
