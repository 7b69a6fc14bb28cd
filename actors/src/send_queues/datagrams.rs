//! The queue of users' messages that leave in datagrams. Messages for one node are put into shared
//! packets right away: each is copied once, and none has memory of its own.
//!
//! Backpressure: a node whose handlers are full says so, and is sent nothing for a few
//! milliseconds. Then this queue fills, and its callers get an error. No ping waits behind it,
//! however much users send.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::Instant;

use bytes::Bytes;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::util::timer_queue::TimerQueue;
use memberlist_protocol::wire::bundle::{Bundler, part_len};
use memberlist_protocol::wire::native::around_direct;

use crate::public_types::SendError;
use crate::runtime::inbox::keep_waker;

/// The most messages that wait for one node.
const NODE_MESSAGES: usize = 8192;

/// The most bytes that wait for one node.
const NODE_BYTES: usize = 1 << 20;

/// The most bytes that wait in all.
const MAX_BYTES: usize = 32 << 20;

/// The most buffers that are kept to be used again.
const SPARE: usize = 64;

/// Untyped bytes that are sent once their receiver has answered a ping.
pub(crate) struct UntypedDatagram {
    pub(crate) to: Target,
    pub(crate) bytes: Bytes,
}

/// The destination of a datagram.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) addr: SocketAddr,
    /// The node that is meant; `None` means any at that address.
    pub(crate) id: Option<NodeId>,
    /// The instance that it is encrypted for, if it is known.
    pub(crate) run: u64,
}

/// A packet of messages for one node.
pub(crate) struct DatagramPacket {
    pub(crate) to: Target,
    pub(crate) parts: Bundler,
}

/// The packets that wait for one node.
#[derive(Default)]
struct NodeQueue {
    packets: VecDeque<DatagramPacket>,
    messages: usize,
    bytes: usize,
}

/// The address and the instance that packets are for.
type Key = (SocketAddr, u64);

/// The packets for all nodes.
#[derive(Default)]
struct DatagramQueue {
    /// The queues of nodes for which something waits.
    nodes: BTreeMap<Key, NodeQueue>,
    /// Nodes whose packets may leave, in turn.
    ready: VecDeque<Key>,
    /// Nodes that have asked for a pause, by its end.
    held: TimerQueue<Key>,
    bytes: usize,
    spare: Vec<Vec<u8>>,
    waker: Option<Waker>,
    closed: bool,
}

/// The queue of users' datagrams.
pub(crate) struct UserDatagrams {
    waiting: Mutex<DatagramQueue>,
    /// The length of this node's name.
    name: usize,
}

impl UserDatagrams {
    /// The queue of the node of that name.
    pub(crate) fn new(name: &str) -> Self {
        Self { waiting: Mutex::default(), name: name.len() }
    }

    /// Queues a message, in a packet that has room for it, or in a new one of at most `max` bytes.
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

    /// The room for messages in a packet for that node, if one of `len` bytes fits into it.
    pub(crate) fn check(&self, to: &Target, kind: &str, len: usize, max: usize) -> Result<usize, SendError> {
        let room = max.saturating_sub(self.around(to));
        if part_len(kind.len(), len) > room {
            return Err(SendError::TooLarge { len, max: room.saturating_sub(part_len(kind.len(), 0)) });
        }
        Ok(room)
    }

    /// The bytes of a packet in front of its messages.
    fn around(&self, to: &Target) -> usize {
        around_direct(self.name, to.id.as_ref().map_or(0, |id| id.name().len()))
    }

    /// Queues bytes without a type. Bytes that do not fit into a packet of the `usual` size go
    /// alone, up to the `longest`.
    pub(crate) fn push_bytes(
        &self,
        to: &Target,
        bytes: &[u8],
        usual: usize,
        longest: usize,
    ) -> Result<(), SendError> {
        let needed = self.around(to) + part_len(0, bytes.len());
        self.push(to, "", bytes, needed.clamp(usual, longest))
    }

    /// The next packets, at most so many, all for one node. Nodes take turns.
    pub(crate) fn next_some(&self, most: usize) -> VecDeque<DatagramPacket> {
        let mut waiting = self.lock();
        let Some(key) = waiting.ready.pop_front() else { return VecDeque::new() };
        let Some(node) = waiting.nodes.get_mut(&key) else { return VecDeque::new() };
        let rest = node.packets.split_off(most.min(node.packets.len()));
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

    /// Puts a packet back in front that the network did not take.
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

    /// Pauses the packets for a node until that time. This replaces an earlier pause.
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

    /// The end of the first pause.
    pub(crate) fn held_until(&self) -> Option<Instant> {
        self.lock().held.next_due()
    }

    /// Keeps the buffer of a packet that was sent, for another one.
    pub(crate) fn done(&self, packet: DatagramPacket) {
        let mut waiting = self.lock();
        if waiting.spare.len() < SPARE && !waiting.closed {
            waiting.spare.push(packet.parts.into_bytes());
        }
    }

    /// The number of messages that wait.
    pub(crate) fn len(&self) -> usize {
        self.lock().nodes.values().map(|node| node.messages).sum()
    }

    /// Whether there is something to send. If not, the waker is called once there is.
    pub(crate) fn is_ready(&self, now: Instant, waker: &Waker) -> bool {
        let mut waiting = self.lock();
        waiting.release(now);
        if !waiting.ready.is_empty() {
            return true;
        }
        keep_waker(&mut waiting.waker, waker);
        false
    }

    /// Refuses all further messages, and drops those that wait.
    pub(crate) fn close(&self) {
        let mut waiting = self.lock();
        *waiting = DatagramQueue { closed: true, ..DatagramQueue::default() };
    }

    fn lock(&self) -> MutexGuard<'_, DatagramQueue> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl DatagramQueue {
    fn has_room(&self, key: Key, bytes: usize) -> bool {
        let node = self.nodes.get(&key).map_or((0, 0), |node| (node.messages, node.bytes));
        self.bytes + bytes <= MAX_BYTES && node.0 < NODE_MESSAGES && node.1 + bytes <= NODE_BYTES
    }

    /// Adds a message. Returns whether its node was idle, so that the sender has to be woken.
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

    /// Ends the pauses that are over.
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
        let taken = (0..NODE_MESSAGES + 5).filter(|_| datagrams.push(&to(1), "", b"x", MAX).is_ok()).count();
        assert_eq!(taken, NODE_MESSAGES);
        assert!(matches!(datagrams.push(&to(1), "", b"x", MAX), Err(SendError::Full)));
        assert!(datagrams.push(&to(2), "", b"x", MAX).is_ok(), "there is room for another node");
        assert_eq!(sizes(&datagrams).iter().map(|(_, parts)| parts).sum::<usize>(), NODE_MESSAGES + 1);
        let (large, mut taken) = (vec![0; 60_000], [0; 60]);
        for host in 0..60 {
            while datagrams.push(&to(host), "", &large, 65_000).is_ok() {
                taken[usize::from(host)] += 1;
            }
        }
        assert_eq!(taken[0], NODE_BYTES / part_len(0, large.len()));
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
        assert!(datagrams.push(&to(1), "kind", b"", 5).is_err(), "names alone may be too long");
    }

    #[test]
    fn message_longer_than_the_usual_packet_gets_one_of_its_own() {
        let datagrams = UserDatagrams::new("me");
        let long = MAX + 50;
        for len in [5, long, 5, 5, long, long] {
            let max = if len == long { datagrams.around(&to(1)) + part_len(0, len) } else { MAX };
            datagrams.push(&to(1), "", &vec![7; len], max).unwrap();
        }
        assert_eq!(sizes(&datagrams), [(1, 1), (1, 1), (1, 2), (1, 1), (1, 1)]);
    }

    #[test]
    fn a_packet_that_is_given_back_is_the_next_one() {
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
    fn packets_for_one_node_come_together_and_those_for_others_between_them() {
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
    fn another_run_at_the_same_address_gets_packets_of_its_own() {
        let datagrams = UserDatagrams::new("me");
        datagrams.push(&to(1), "", b"1", MAX).unwrap();
        let other = Target { id: None, ..to(1) };
        datagrams.push(&other, "", b"2", MAX).unwrap();
        datagrams.push(&Target { run: 8, ..to(1) }, "", b"3", MAX).unwrap();
        assert_eq!(sizes(&datagrams), [(1, 1), (1, 1), (1, 1)]);
    }

    #[test]
    fn closed_datagram_queue_takes_and_gives_nothing() {
        let datagrams = UserDatagrams::new("me");
        datagrams.push(&to(1), "", b"1", MAX).unwrap();
        datagrams.close();
        assert!(matches!(datagrams.push(&to(1), "", b"2", MAX), Err(SendError::Stopped)));
        assert!(next(&datagrams).is_none() && !datagrams.is_ready(Instant::now(), Waker::noop()));
    }
}
