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

/// An untyped message that is sent as a datagram once its recipient has responded to a ping.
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

impl Target {
    fn destination(&self) -> Destination {
        (self.addr, self.run)
    }
}

/// Identifies a destination node by its address and instance number.
type Destination = (SocketAddr, u64);

/// A packet of messages for one node.
pub(crate) struct DatagramPacket {
    pub(crate) to: Target,
    /// The encoded messages, one part for each.
    pub(crate) parts: Bundler,
}

impl DatagramPacket {
    fn message_count(&self) -> usize {
        self.parts.parts()
    }

    fn byte_count(&self) -> usize {
        self.parts.as_bytes().len()
    }
}

/// The queued packets for one node.
#[derive(Default)]
struct NodeQueue {
    packets: VecDeque<DatagramPacket>,
    message_count: usize,
    byte_count: usize,
}

/// The queued datagram packets for all destination nodes. Each node with packets is either in `ready` or in `paused`.
#[derive(Default)]
struct DatagramQueue {
    /// The non-empty queues, by node.
    nodes: SortedMap<Destination, NodeQueue>,
    /// The destination nodes that have queued packets and are not paused, in round-robin order.
    ready: VecDeque<Destination>,
    /// The destination nodes that have asked this node to pause sending, ordered by the time at which each
    /// pause ends.
    paused: TimerQueue<Destination>,
    byte_count: usize,
    /// The buffers of sent packets, kept for reuse.
    spare_buffers: Vec<Vec<u8>>,
    /// Wakes the Transport actor, which sends the packets.
    waker: Option<Waker>,
    is_closed: bool,
}

/// The queue of outgoing user messages that are sent as datagrams.
pub(crate) struct UserDatagrams {
    queue: Mutex<DatagramQueue>,
    /// The length of this node's name in bytes, which is needed to compute the size of a packet header.
    local_name_len: usize,
}

impl UserDatagrams {
    pub(crate) fn new(local_name: &str) -> Self {
        Self { queue: Mutex::default(), local_name_len: local_name.len() }
    }

    /// Queues a message for `to`. The message is appended to the last queued packet for that target if it
    /// fits. Otherwise, it starts a new packet of at most `max_size` bytes.
    pub(crate) fn push(
        &self,
        to: &Target,
        kind: &str,
        bytes: &[u8],
        max_size: usize,
    ) -> Result<(), SendError> {
        let payload_capacity = self.check(to, kind, bytes.len(), max_size)?;
        let mut queue = self.lock();
        if queue.is_closed {
            return Err(SendError::Stopped);
        }
        let encoded_len = part_len(kind.len(), bytes.len());
        if !queue.has_room(to.destination(), encoded_len) {
            return Err(SendError::Full);
        }

        let has_become_ready = queue.push(to, kind, bytes, payload_capacity);
        if has_become_ready {
            let waker = queue.waker.take();
            drop(queue);
            if let Some(waker) = waker {
                waker.wake();
            }
        }
        Ok(())
    }

    /// Checks that a message of `len` bytes fits into a packet of `max_size` bytes for `to`. Returns the
    /// packet's payload capacity.
    pub(crate) fn check(
        &self,
        to: &Target,
        kind: &str,
        len: usize,
        max_size: usize,
    ) -> Result<usize, SendError> {
        let capacity = max_size.saturating_sub(self.header_len(to));
        if part_len(kind.len(), len) > capacity {
            let overhead = part_len(kind.len(), 0);
            return Err(SendError::TooLarge { len, max: capacity.saturating_sub(overhead) });
        }
        Ok(capacity)
    }

    /// Returns the size of the packet header, in bytes.
    fn header_len(&self, to: &Target) -> usize {
        let recipient_name_len = to.id.as_ref().map_or(0, |id| id.name().len());
        around_direct(self.local_name_len, recipient_name_len)
    }

    /// Queues an untyped message. A message that does not fit into a packet of `usual_size` bytes is sent in a
    /// separate packet of up to `max_size` bytes.
    pub(crate) fn push_bytes(
        &self,
        to: &Target,
        bytes: &[u8],
        usual_size: usize,
        max_size: usize,
    ) -> Result<(), SendError> {
        let needed_size = self.header_len(to) + part_len(0, bytes.len());
        let packet_size = needed_size.clamp(usual_size, max_size);
        // An untyped message has an empty KIND.
        self.push(to, "", bytes, packet_size)
    }

    /// Takes up to `max_packets` packets, all for the same node. Nodes are served round-robin.
    pub(crate) fn take_batch(&self, max_packets: usize) -> VecDeque<DatagramPacket> {
        let mut queue = self.lock();
        let Some(destination) = queue.ready.pop_front() else { return VecDeque::new() };
        let Some(node) = queue.nodes.get_mut(&destination) else { return VecDeque::new() };

        // `split_off` leaves the batch in the queue, so swap the two parts.
        let packet_count = max_packets.min(node.packets.len());
        let remaining = node.packets.split_off(packet_count);
        let packets = std::mem::replace(&mut node.packets, remaining);

        let byte_count: usize = packets.iter().map(DatagramPacket::byte_count).sum();
        let message_count: usize = packets.iter().map(DatagramPacket::message_count).sum();
        node.message_count -= message_count;
        node.byte_count -= byte_count;
        if node.packets.is_empty() {
            queue.nodes.remove(&destination);
        } else {
            queue.ready.push_back(destination);
        }
        queue.byte_count -= byte_count;
        packets
    }

    /// Puts a packet back at the front of its queue after it could not be sent.
    pub(crate) fn put_back(&self, packet: DatagramPacket) {
        let mut queue = self.lock();
        if queue.is_closed {
            return;
        }

        let destination = packet.to.destination();
        let is_paused = queue.paused.get(&destination).is_some();
        queue.byte_count += packet.byte_count();

        let node = queue.nodes.entry(destination).or_default();
        // A node that already has packets is either paused, or already listed in `ready`.
        let becomes_ready = node.packets.is_empty() && !is_paused;
        node.message_count += packet.message_count();
        node.byte_count += packet.byte_count();
        node.packets.push_front(packet);

        if becomes_ready {
            queue.ready.push_front(destination);
        }
    }

    /// Pauses sending to a node until `until`, replacing any earlier pause.
    pub(crate) fn pause(&self, addr: SocketAddr, run: u64, until: Instant) {
        let mut queue = self.lock();
        if queue.is_closed {
            return;
        }

        let destination = (addr, run);
        let was_paused = queue.paused.get(&destination).is_some();
        if !was_paused {
            queue.ready.retain(|ready| *ready != destination);
        }
        queue.paused.set(destination, until);
    }

    /// Returns the time at which the earliest pause of a destination ends, or `None` if no destination is
    /// paused.
    pub(crate) fn held_until(&self) -> Option<Instant> {
        self.lock().paused.next_due()
    }

    /// Recycles the buffer of a sent packet.
    pub(crate) fn recycle(&self, packet: DatagramPacket) {
        let mut queue = self.lock();
        if queue.spare_buffers.len() < MAX_SPARE_BUFFERS && !queue.is_closed {
            queue.spare_buffers.push(packet.parts.into_bytes());
        }
    }

    /// Returns the number of queued messages.
    pub(crate) fn len(&self) -> usize {
        self.lock().nodes.values().map(|node| node.message_count).sum()
    }

    /// Ends the pauses that have expired by `now`, and returns whether a packet is ready to send. If not, `waker` is
    /// woken when a packet is queued.
    pub(crate) fn is_ready(&self, now: Instant, waker: &Waker) -> bool {
        let mut queue = self.lock();
        queue.end_expired_pauses(now);
        if !queue.ready.is_empty() {
            return true;
        }
        keep_waker(&mut queue.waker, waker);
        false
    }

    /// Drops all queued messages and refuses new messages.
    pub(crate) fn close(&self) {
        let mut queue = self.lock();
        *queue = DatagramQueue { is_closed: true, ..DatagramQueue::default() };
    }

    fn lock(&self) -> MutexGuard<'_, DatagramQueue> {
        lock(&self.queue)
    }
}

impl DatagramQueue {
    /// Returns whether the limits allow another message of `len` bytes for `destination`.
    fn has_room(&self, destination: Destination, len: usize) -> bool {
        let (node_messages, node_bytes) = match self.nodes.get(&destination) {
            Some(node) => (node.message_count, node.byte_count),
            None => (0, 0),
        };
        self.byte_count + len <= MAX_BYTES
            && node_messages < MAX_MESSAGES_PER_NODE
            && node_bytes + len <= MAX_BYTES_PER_NODE
    }

    /// Adds a message to a packet whose payload is at most `capacity` bytes. Returns true if this makes the
    /// destination ready for sending, in which case the Transport actor must be woken.
    fn push(&mut self, to: &Target, kind: &str, bytes: &[u8], capacity: usize) -> bool {
        let destination = to.destination();
        let node = self.nodes.entry(destination).or_default();
        node.message_count += 1;

        // The message joins the last packet if it has the same recipient and fits.
        if let Some(packet) = node.packets.back_mut()
            && packet.to.id == to.id
        {
            let bytes_before = packet.byte_count();
            let is_appended = packet.parts.push(kind, bytes, capacity);
            if is_appended {
                let added_bytes = packet.byte_count() - bytes_before;
                node.byte_count += added_bytes;
                self.byte_count += added_bytes;
                // The node already had a packet, so its readiness is unchanged.
                return false;
            }
        }

        // Otherwise it starts a new packet, into which it fits, as the caller has checked.
        let buffer = self.spare_buffers.pop().unwrap_or_default();
        let mut parts = Bundler::reuse(buffer);
        parts.push(kind, bytes, capacity);
        let packet = DatagramPacket { to: to.clone(), parts };
        node.byte_count += packet.byte_count();
        self.byte_count += packet.byte_count();

        let becomes_ready = node.packets.is_empty() && self.paused.get(&destination).is_none();
        node.packets.push_back(packet);
        if becomes_ready {
            self.ready.push_back(destination);
        }
        becomes_ready
    }

    fn end_expired_pauses(&mut self, now: Instant) {
        while let Some(destination) = self.paused.pop_due(now) {
            if self.nodes.contains_key(&destination) {
                self.ready.push_back(destination);
            }
        }
    }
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
        datagrams.take_batch(1).pop_front()
    }

    /// Empties the queue. Returns the host number and the message count of each packet.
    fn sizes(datagrams: &UserDatagrams) -> Vec<(u8, usize)> {
        let packets = std::iter::from_fn(|| next(datagrams));
        let host = |packet: &DatagramPacket| match packet.to.addr.ip() {
            std::net::IpAddr::V4(ip) => ip.octets()[3],
            std::net::IpAddr::V6(_) => 0,
        };
        packets.map(|packet| (host(&packet), packet.message_count())).collect()
    }

    fn is_empty(datagrams: &UserDatagrams) -> bool {
        let queue = datagrams.lock();
        queue.byte_count == 0 && queue.nodes.is_empty() && queue.ready.is_empty() && queue.paused.is_empty()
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
    }

    #[test]
    fn datagram_queue_limits_the_bytes_per_node_and_in_total() {
        let datagrams = UserDatagrams::new("me");
        let large = vec![0; 60_000];
        let mut taken = [0; 60];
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
        let lens = std::iter::from_fn(|| Some(datagrams.take_batch(16).len()).filter(|len| *len > 0));
        assert_eq!(lens.collect::<Vec<_>>(), [16, 1, 4]);
        assert!(is_empty(&datagrams));
    }

    #[test]
    fn paused_node_is_sent_nothing_for_a_while_and_others_do_not_wait() {
        let datagrams = UserDatagrams::new("me");
        let now = Instant::now();
        let ms = |n| now + std::time::Duration::from_millis(n);
        datagrams.push(&to(1), "", b"1", MAX).unwrap();
        let addr = to(1).addr;
        datagrams.pause(addr, 7, ms(10));
        datagrams.pause(addr, 7, ms(5));
        datagrams.pause(to(3).addr, 7, ms(9));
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
