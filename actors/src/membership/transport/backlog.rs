//! The backlog of user messages that arrived in datagrams.
//!
//! Datagrams are read as fast as they arrive, so that membership messages are not stuck behind user messages
//! in the socket buffer. User messages then wait here until their handlers have capacity. If a handler's
//! queue stays full for 10 ms, messages for that handler are dropped. Members that send too much are asked to
//! pause.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::membership::{Member, NodeId};
use memberlist_protocol::wire::message::Direct;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{Transport, TransportState};
use crate::messaging::handlers::UnlinkedMessage;
use crate::messaging::local::MessagingLocal;
use crate::metrics::DropReason;
use crate::public_types::Sender;
use crate::runtime::{Core, LogLine, log, now};

/// The size limit of the backlog, in bytes.
const MAX_BYTES: usize = 32 << 20;

/// Size of the datagram backlog at which members are asked to pause sending, in bytes. Handlers need a few
/// milliseconds to process a backlog of this size.
const PAUSE_THRESHOLD: usize = 1 << 20;

/// How long a member is asked to pause sending, in milliseconds per [`PAUSE_THRESHOLD`] bytes of backlog. The
/// pause ends before the handlers have processed the backlog, so the handlers do not become idle.
const PAUSE_MILLIS: u8 = 2;

/// Minimum interval between pause requests to the same member.
const PAUSE_REQUEST_INTERVAL: Duration = Duration::from_millis(1);

/// Approximate memory overhead per packet, in bytes.
const PACKET_OVERHEAD: usize = 256;

/// Number of messages that are delivered to handlers before the actor yields. Packets are always delivered
/// whole, so the limit may be slightly exceeded.
const MESSAGES_PER_TURN: usize = 512;

/// Number of times that delivery is retried when a handler's queue is full. A healthy handler processes
/// hundreds of messages during these retries, so only a slow handler loses messages.
const RETRIES: u8 = 10;

/// Interval between attempts to deliver a message to a handler whose queue is full. If the whole thread
/// stalls for several intervals, the stall uses up only one retry.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// Maximum number of packets that may wait for their sender to be verified. Further packets are delivered
/// without verification. The handlers of those packets see only the sender's address instead of its name.
const MAX_UNVERIFIED: usize = 64;

/// Two representations of a message's sender. The first is passed to handlers of untyped messages, and the
/// second to handlers of typed messages.
type SenderPair = (Sender, Sender);

/// A received packet of user messages that is waiting to be delivered to handlers.
struct WaitingPacket {
    message: Direct,
    senders: SenderPair,
    count: usize,
}

/// The queue of received user datagrams that are waiting to be delivered to handlers. It survives a restart
/// of Transport.
#[derive(Default)]
pub(crate) struct Backlog {
    packets: VecDeque<WaitingPacket>,
    bytes: usize,
    /// The time of the next attempt to deliver the packet at the front of the backlog. The field `retries`
    /// holds the number of retries that remain after that attempt.
    pub(super) until: Option<Instant>,
    retries: u8,
    pub(super) waker: Option<Waker>,
    /// The time at which each member was last asked to pause sending user datagrams.
    asked: SortedMap<NodeId, Instant>,
    /// The members to which a pause request is about to be sent.
    asking: Vec<Arc<Member>>,
    /// A lock that ensures that only one sender is verified at a time. This keeps packets in order, and lets
    /// a single ping verify all packets from one member.
    ///
    /// Each packet that is waiting for verification holds a clone of this `Rc`, so the reference count tracks
    /// the number of waiting packets.
    proofs: Rc<Mutex<()>>,
}

impl Backlog {
    /// Returns true if the packet at the front of the backlog can be delivered. Also returns true if a
    /// delivery retry is due.
    pub(super) fn is_ready(&self, local_messaging: &MessagingLocal) -> bool {
        let Some(WaitingPacket { message, count, .. }) = self.packets.front() else { return false };
        self.has_room(local_messaging, message, *count)
            || self.until.is_some_and(|until| until <= Instant::now())
    }

    fn has_room(&self, local_messaging: &MessagingLocal, message: &Direct, count: usize) -> bool {
        let waker = self.waker.as_ref().unwrap_or(Waker::noop());
        message.parts.kinds().all(|kind| local_messaging.handlers.table.takes(kind, count, waker))
    }

    /// If the backlog is too large, schedules a request that asks the member `from` to pause sending.
    fn ask(&mut self, core: &Core, from: &NodeId) {
        if self.bytes < PAUSE_THRESHOLD {
            self.asked.clear();
            return;
        }
        let now = Instant::now();
        if self.asked.get(from).is_none_or(|asked| now >= *asked + PAUSE_REQUEST_INTERVAL)
            && let Some(member) = core.present(from)
        {
            self.asked.insert(from.clone(), now);
            self.asking.push(member);
        }
    }

    /// Adds a packet. If the backlog is full, the packet is dropped and counted.
    fn put(&mut self, core: &Core, message: Direct, senders: SenderPair) {
        let (count, size) = (message.parts.count(), message.parts.as_bytes().len() + PACKET_OVERHEAD);
        if self.bytes + size > MAX_BYTES {
            core.counters.drop_many(DropReason::HandlerBusy, count);
            log!(
                core,
                LogLine::HandlerBusy,
                warn,
                "datagram dropped: backlog is full because handlers are too slow"
            );
            return;
        }
        self.bytes += size;
        self.ask(core, &message.from);
        self.packets.push_back(WaitingPacket { message, senders, count });
    }

    /// Takes the next packet that is ready for delivery.
    fn next(&mut self, local_messaging: &MessagingLocal) -> Option<WaitingPacket> {
        let WaitingPacket { message, count, .. } = self.packets.front()?;
        if !self.has_room(local_messaging, message, *count) {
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
            message.parts.kinds().for_each(|kind| local_messaging.handlers.table.stop_waiting(kind, *count));
        }
        self.until = None;
        let next = self.packets.pop_front()?;
        self.bytes -= next.message.parts.as_bytes().len() + PACKET_OVERHEAD;
        Some(next)
    }
}

impl Transport {
    /// Queues a user message for its handlers. `by` is the instance number of the node that encrypted the
    /// packet, if known.
    ///
    /// If the sender is not a verified member, handlers of untyped messages see only the sender's address.
    /// Handlers of typed messages see the sender name given in the packet, unless that name belongs to a
    /// member.
    pub(super) fn queue_user_message(&self, message: Direct, addr: SocketAddr, by: u64) {
        let node = &self.node;
        if message.to.as_ref().is_some_and(|to| node.core.view.borrow().local().id != *to) {
            node.core.counters.drop(DropReason::NotForUs);
            return;
        }
        let TransportState { backlog, non_member_limit, .. } = &mut *self.state.borrow_mut();
        let sealed = by != NodeId::ANY_RUN && by == message.from.run();
        let senders = match node.core.present(&message.from) {
            None => (Sender::Address(addr), Sender::Stranger(message.from.clone())),
            Some(member) if sealed || node.local_messaging.senders.is_known_address(&member, addr.ip()) => {
                named(&member)
            }
            Some(member)
                if Rc::strong_count(&backlog.proofs) <= MAX_UNVERIFIED && non_member_limit.take(now()) =>
            {
                return self.verify_sender(backlog.proofs.clone(), member, message, addr);
            }
            Some(_) => unverified_senders(addr),
        };
        backlog.put(&node.core, message, senders);
    }

    /// Pings `member` to verify that the packet's source address `addr` belongs to that member, and then
    /// queues the packet.
    fn verify_sender(&self, proofs: Rc<Mutex<()>>, member: Arc<Member>, message: Direct, addr: SocketAddr) {
        let (node, state) = (self.node.clone(), self.state.clone());
        self.node.local.spawn("sender", async move {
            let turn = proofs.lock().await;
            let proven = node.local_messaging.senders.proves(&node.shared, &member, addr.ip()).await;
            let backlog = &mut state.borrow_mut().backlog;
            backlog.put(&node.core, message, if proven { named(&member) } else { unverified_senders(addr) });
            backlog.waker.iter().for_each(Waker::wake_by_ref);
            drop(turn);
        });
    }

    /// Delivers one batch of queued messages to their handlers.
    pub(super) fn deliver_some(&self) {
        let (asking, bytes) = {
            let backlog = &mut self.state.borrow_mut().backlog;
            (std::mem::take(&mut backlog.asking), backlog.bytes)
        };
        let millis = PAUSE_MILLIS.saturating_mul(u8::try_from(bytes / PAUSE_THRESHOLD).unwrap_or(u8::MAX));
        for member in asking {
            self.request_pause(&member.id, member.addr, millis);
        }
        let mut given = 0;
        while given < MESSAGES_PER_TURN {
            let next = self.state.borrow_mut().backlog.next(&self.node.local_messaging);
            let Some(packet) = next else { return };
            self.deliver(&packet);
            given += packet.count;
        }
    }

    /// Delivers each message in a packet to its handler.
    fn deliver(&self, WaitingPacket { message, senders: (untyped, typed), .. }: &WaitingPacket) {
        let node = &self.node;
        for (kind, bytes) in message.parts.parts() {
            let from = if kind.is_empty() { untyped } else { typed };
            node.local_messaging.deliver_unlinked(
                from,
                kind,
                UnlinkedMessage { bytes, reliable: false, reply: None },
            );
        }
    }
}

fn named(member: &Member) -> SenderPair {
    (Sender::Member(member.id.clone()), Sender::Member(member.id.clone()))
}

fn unverified_senders(addr: SocketAddr) -> SenderPair {
    (Sender::Address(addr), Sender::Address(addr))
}
