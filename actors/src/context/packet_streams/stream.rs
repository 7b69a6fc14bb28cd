//! The send queue of one packet stream, a persistent connection that carries packets in place of UDP. Each
//! stream has its own queue, so a stalled peer delays no other peer.

use std::cell::{Cell, OnceCell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::packet_stream::Record;
use tokio::sync::{Notify, oneshot};

/// Number of queued bytes from which user datagrams wait in their own queue, which applies backpressure.
const BUSY_FROM_BYTES: usize = 64 * 1024;

/// Number of packets that fit into the queue beyond [`BUSY_FROM_BYTES`], so that probes and gossip still have
/// room.
const RESERVED_PACKETS: usize = 64;

/// The purpose of a packet stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    /// The stream carries packets.
    Packets,
    /// The stream stays idle, so that a crash at either end closes it with a FIN.
    /// It never carries packets, because a process that exits with unread data sends a reset instead.
    Watch,
}

/// The other end of a stream, as identified by the handshake.
pub(crate) struct Remote {
    pub(crate) id: NodeId,
    pub(crate) is_proxied: bool,
}

/// The records that wait to be written to a stream.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) bytes: Vec<u8>,
    /// Number of packets in `bytes`.
    pub(crate) packets: usize,
    /// Whether `bytes` ends with the goodbye record.
    pub(crate) is_last: bool,
    /// Notified once `bytes` has been written.
    pub(crate) written: Option<oneshot::Sender<()>>,
    /// The instance whose user datagrams are waiting for room in this queue.
    pub(crate) deferred: Option<u64>,
}

/// A packet stream, as seen by the code that sends packets.
pub(crate) struct PacketStream {
    /// The address to which the packets on this stream are sent, and from which they appear to come.
    pub(crate) addr: SocketAddr,
    pub(crate) purpose: Purpose,
    /// Counts this stream against the limit on dialled streams. `None` for an accepted stream.
    dial_token: Option<Rc<()>>,
    remote: OnceCell<Remote>,
    /// Whether the peer wants its packets over a stream instead of UDP.
    pub(crate) remote_lacks_udp: Cell<bool>,
    /// The value of the stream table's use counter when this stream was last used.
    pub(super) last_use: Cell<u64>,
    queue: RefCell<Batch>,
    /// Notified when a record is added to an empty queue.
    queued: Notify,
}

impl PacketStream {
    pub(super) fn new(addr: SocketAddr, purpose: Purpose, dial_token: Option<Rc<()>>) -> Self {
        Self {
            addr,
            purpose,
            dial_token,
            remote: OnceCell::new(),
            remote_lacks_udp: Cell::new(false),
            last_use: Cell::new(0),
            queue: RefCell::default(),
            queued: Notify::new(),
        }
    }

    pub(crate) fn is_dialled(&self) -> bool {
        self.dial_token.is_some()
    }

    /// Returns the other end of the stream, or `None` until the handshake has completed.
    pub(crate) fn remote(&self) -> Option<&Remote> {
        self.remote.get()
    }

    pub(crate) fn set_remote(&self, remote: Remote, lacks_udp: bool) {
        self.remote.get_or_init(|| remote);
        self.remote_lacks_udp.set(lacks_udp);
    }

    /// Returns whether the other end of the stream is known to be the instance `id`.
    pub(crate) fn is_with(&self, id: &NodeId) -> bool {
        self.remote().is_some_and(|remote| remote.id == *id)
    }

    /// Queues a packet. Returns `false` if the queue is full. `max_len` is the size of the largest packet.
    pub(crate) fn push_packet(&self, packet: &[u8], max_len: usize) -> bool {
        let capacity = BUSY_FROM_BYTES + RESERVED_PACKETS * max_len;
        if self.queue.borrow().bytes.len() >= capacity {
            return false;
        }

        let is_queued = self.push(Record::Packet(packet));
        if is_queued {
            self.queue.borrow_mut().packets += 1;
        }
        is_queued
    }

    /// Tells the peer whether this node wants its packets over a stream instead of UDP.
    pub(crate) fn push_status(&self, lacks_udp: bool) {
        self.push(Record::Status { lacks_udp });
    }

    pub(super) fn close(&self) {
        self.push(Record::Goodbye);
        self.queue.borrow_mut().is_last = true;
    }

    /// Appends a record, and returns whether it was queued. Nothing is queued after the goodbye record.
    fn push(&self, record: Record<&[u8]>) -> bool {
        let mut queue = self.queue.borrow_mut();
        if queue.is_last {
            return false;
        }
        // Waking before the append is safe, because the stream's task runs on this same thread.
        if queue.bytes.is_empty() {
            self.queued.notify_one();
        }
        record.append_to(&mut queue.bytes)
    }

    /// Returns `true` if user datagrams to the instance `run` must wait because the queue is busy. The instance
    /// is then recorded in [`Batch::deferred`], so that the stream's task can resume its datagrams.
    pub(crate) fn defers(&self, run: u64) -> bool {
        let mut queue = self.queue.borrow_mut();
        let is_busy = queue.bytes.len() >= BUSY_FROM_BYTES;
        if is_busy {
            queue.deferred = Some(run);
        }
        is_busy
    }

    /// Returns a receiver that completes once the queued packets have been written, and fails if they are
    /// lost. Only the most recently returned receiver is served.
    pub(crate) fn when_written(&self) -> oneshot::Receiver<()> {
        let (sender, written) = oneshot::channel();
        self.queue.borrow_mut().written = Some(sender);
        written
    }

    /// Waits until records may have been queued.
    pub(crate) async fn queued(&self) {
        self.queued.notified().await;
    }

    /// Takes the queued records. The queue continues with the buffer `spare`.
    pub(crate) fn take(&self, mut spare: Vec<u8>) -> Batch {
        spare.clear();
        let mut queue = self.queue.borrow_mut();
        // A closed stream stays closed.
        let next = Batch { bytes: spare, is_last: queue.is_last, ..Batch::default() };
        std::mem::replace(&mut queue, next)
    }
}
