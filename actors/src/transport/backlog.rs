//! The backlog of users' messages that have come in datagrams. They are read as fast as they come,
//! so that no membership message waits behind them in the socket, and wait here until their
//! handlers have room. A handler that has no room for 10 ms misses them; members that send too much
//! are asked to pause (backpressure).

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use memberlist_protocol::membership::{Member, NodeId};
use memberlist_protocol::wire::message::Direct;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{Transport, TransportState};
use crate::handlers::UnlinkedMessage;
use crate::metrics::DropReason;
use crate::public_types::Sender;
use crate::runtime::{LogLine, log, now};
use crate::transport::TransportNode;

/// The size limit of the backlog, in bytes.
const MAX_BYTES: usize = 32 << 20;

/// The size from which members are asked to pause: some milliseconds of work.
const CROWDED: usize = 1 << 20;

/// The pause for each [`CROWDED`] bytes, in milliseconds: less than the handlers need for them, so
/// that they never idle.
const PAUSE_MILLIS: u8 = 2;

/// The time after which the same member is asked again.
const ASK_INTERVAL: Duration = Duration::from_millis(1);

/// The memory of a packet besides its bytes, about.
const PACKET_OVERHEAD: usize = 256;

/// The messages that are given to handlers in one turn. The last packet may exceed that.
const MESSAGES_PER_TURN: usize = 512;

/// The number of retries for a handler without room. By then it has had time for hundreds of
/// messages, or is slow.
const RETRIES: u8 = 10;

/// The time between two retries. If the whole thread had no processor for longer, that counts as one.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// The packets that may wait at once for a proof of their sender. Beyond that, handlers get the
/// address instead of the name.
const MAX_UNPROVEN: usize = 64;

/// The sender of a message, for handlers of bytes and for handlers of types.
type Senders = (Sender, Sender);

/// A packet in the backlog.
struct WaitingPacket {
    message: Direct,
    senders: Senders,
    count: usize,
}

/// The backlog of one node, which survives a restart of Transport.
#[derive(Default)]
pub(crate) struct Backlog {
    packets: VecDeque<WaitingPacket>,
    bytes: usize,
    /// The time of the next retry for the first packet, and the retries that are left after it.
    pub(super) until: Option<Instant>,
    retries: u8,
    pub(super) waker: Option<Waker>,
    /// The times at which members were asked to pause.
    asked: BTreeMap<NodeId, Instant>,
    /// The members to be asked in this turn.
    asking: Vec<Arc<Member>>,
    /// The lock for proofs of senders: each packet that waits for one holds a reference. They take
    /// turns, so that one answer is enough for all packets of a member, and these stay in order.
    proofs: Rc<Mutex<()>>,
}

impl Backlog {
    /// Returns true if the first packet can be given to its handlers, or a retry is due.
    pub(super) fn is_ready(&self, node: &TransportNode) -> bool {
        let Some(WaitingPacket { message, count, .. }) = self.packets.front() else { return false };
        self.has_room(node, message, *count) || self.until.is_some_and(|until| until <= Instant::now())
    }

    fn has_room(&self, node: &TransportNode, message: &Direct, count: usize) -> bool {
        let waker = self.waker.as_ref().unwrap_or(Waker::noop());
        message.parts.kinds().all(|kind| node.handlers.takes(kind, count, waker))
    }

    /// Asks a member that sends more to pause, if the backlog is too long.
    fn ask(&mut self, node: &TransportNode, from: &NodeId) {
        if self.bytes < CROWDED {
            self.asked.clear();
            return;
        }
        let now = Instant::now();
        if self.asked.get(from).is_none_or(|asked| now >= *asked + ASK_INTERVAL)
            && let Some(member) = node.present(from)
        {
            self.asked.insert(from.clone(), now);
            self.asking.push(member);
        }
    }

    /// Adds a packet. If there is no room, it is dropped and counted.
    fn put(&mut self, node: &TransportNode, message: Direct, senders: Senders) {
        let (count, size) = (message.parts.count(), message.parts.as_bytes().len() + PACKET_OVERHEAD);
        if self.bytes + size > MAX_BYTES {
            node.counters.drop_many(DropReason::HandlerBusy, count);
            log!(node, LogLine::HandlerBusy, warn, "handlers of users' messages are slow: they miss some");
            return;
        }
        self.bytes += size;
        self.ask(node, &message.from);
        self.packets.push_back(WaitingPacket { message, senders, count });
    }

    /// The next packet to be given to its handlers.
    fn next(&mut self, node: &TransportNode) -> Option<WaitingPacket> {
        let WaitingPacket { message, count, .. } = self.packets.front()?;
        if !self.has_room(node, message, *count) {
            let now = Instant::now();
            if self.until.is_none() {
                self.retries = RETRIES;
            }
            if self.until.is_none_or(|until| until <= now) && self.retries > 0 {
                self.retries -= 1;
                self.until = Some(now + RETRY_INTERVAL);
            }
            if self.until.is_some_and(|until| now < until) {
                return None;
            }
            message.parts.kinds().for_each(|kind| node.handlers.stop_waiting(kind, *count));
        }
        self.until = None;
        let next = self.packets.pop_front()?;
        self.bytes -= next.message.parts.as_bytes().len() + PACKET_OVERHEAD;
        Some(next)
    }
}

impl Transport {
    /// Queues a user's message for its handlers. `by` is the instance that encrypted the packet, if
    /// it is known. For a sender that is not proven to be a member, handlers of bytes get its
    /// address, and handlers of types the name that it claims, unless that is a member's name.
    pub(super) fn queue_user_message(&self, message: Direct, addr: SocketAddr, by: u64) {
        let node = &self.node;
        if message.to.as_ref().is_some_and(|to| node.view.borrow().local().id != *to) {
            node.counters.drop(DropReason::NotForUs);
            return;
        }
        let TransportState { backlog, strangers, .. } = &mut *self.state.borrow_mut();
        let sealed = by != NodeId::ANY_RUN && by == message.from.run();
        let senders = match node.present(&message.from) {
            None => (Sender::Address(addr), Sender::Stranger(message.from.clone())),
            Some(member) if sealed || node.senders.speaks_for(&member, addr.ip()) => named(&member),
            Some(member) if Rc::strong_count(&backlog.proofs) <= MAX_UNPROVEN && strangers.take(now()) => {
                return self.prove_sender(backlog.proofs.clone(), member, message, addr);
            }
            Some(_) => nameless(addr),
        };
        backlog.put(node, message, senders);
    }

    /// Pings the member that a packet names at the address that it came from, before the packet is
    /// queued.
    fn prove_sender(&self, proofs: Rc<Mutex<()>>, member: Arc<Member>, message: Direct, addr: SocketAddr) {
        let (node, state) = (self.node.clone(), self.state.clone());
        self.node.spawn("sender", async move {
            let turn = proofs.lock().await;
            let proven = node.senders.proves(&node, &member, addr.ip()).await;
            let backlog = &mut state.borrow_mut().backlog;
            backlog.put(&node, message, if proven { named(&member) } else { nameless(addr) });
            backlog.waker.iter().for_each(Waker::wake_by_ref);
            drop(turn);
        });
    }

    /// Gives waiting messages to their handlers, as many as one turn has time for.
    pub(super) fn deliver_some(&self) {
        let (asking, bytes) = {
            let backlog = &mut self.state.borrow_mut().backlog;
            (std::mem::take(&mut backlog.asking), backlog.bytes)
        };
        let millis = PAUSE_MILLIS.saturating_mul(u8::try_from(bytes / CROWDED).unwrap_or(u8::MAX));
        for member in asking {
            self.ask_to_wait(&member.id, member.addr, millis);
        }
        let mut given = 0;
        while given < MESSAGES_PER_TURN {
            let next = self.state.borrow_mut().backlog.next(&self.node);
            let Some(packet) = next else { return };
            self.deliver(&packet);
            given += packet.count;
        }
    }

    /// Gives each message of a packet to its handler.
    fn deliver(&self, WaitingPacket { message, senders: (untyped, typed), .. }: &WaitingPacket) {
        let node = &self.node;
        for (kind, bytes) in message.parts.parts() {
            let from = if kind.is_empty() { untyped } else { typed };
            node.handlers.deliver_unlinked(
                node,
                from,
                kind,
                UnlinkedMessage { bytes, reliable: false, reply: None },
            );
        }
    }
}

fn named(member: &Member) -> Senders {
    (Sender::Member(member.id.clone()), Sender::Member(member.id.clone()))
}

fn nameless(addr: SocketAddr) -> Senders {
    (Sender::Address(addr), Sender::Address(addr))
}
