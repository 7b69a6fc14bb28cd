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

/// The sender of a packet, as it is shown to the handlers of untyped and of typed messages.
struct Senders {
    untyped: Sender,
    typed: Sender,
}

impl Senders {
    /// For a packet that verifiably came from `member`.
    fn verified(member: &Member) -> Self {
        Self { untyped: Sender::Member(member.id.clone()), typed: Sender::Member(member.id.clone()) }
    }

    /// For a packet that names a member as its sender, but may be forged.
    fn unverified(addr: SocketAddr) -> Self {
        Self { untyped: Sender::Address(addr), typed: Sender::Address(addr) }
    }

    /// For a packet that names `id`, which is not a member, as its sender.
    fn non_member(addr: SocketAddr, id: &NodeId) -> Self {
        Self { untyped: Sender::Address(addr), typed: Sender::Stranger(id.clone()) }
    }
}

/// A received packet of user messages that is waiting to be delivered to handlers.
struct WaitingPacket {
    content: Direct,
    senders: Senders,
    message_count: usize,
}

/// The retries for a packet whose handlers have no capacity.
#[derive(Default)]
struct Retry {
    /// The time of the next attempt. `None` if the packet has not had to wait.
    due: Option<Instant>,
    /// The number of retries that remain after that attempt.
    remaining: u8,
}

impl Retry {
    /// Records a failed attempt. Returns whether the packet should wait longer, or false if all retries are used up.
    fn on_failure(&mut self, now: Instant) -> bool {
        match self.due {
            // This is the packet's first failure.
            None => self.remaining = RETRIES,
            // An attempt before the retry is due does not use up a retry.
            Some(due) if now < due => return true,
            Some(_) => {}
        }
        if self.remaining == 0 {
            return false;
        }

        self.remaining -= 1;
        self.due = Some(now + RETRY_INTERVAL);
        true
    }
}

/// The queue of received user datagrams that are waiting to be delivered to handlers. It survives a restart
/// of Transport.
#[derive(Default)]
pub(crate) struct Backlog {
    packets: VecDeque<WaitingPacket>,
    /// The total size of the packets.
    bytes: usize,
    /// The retries for the packet at the front.
    retry: Retry,
    /// Wakes Transport when a handler has capacity again, or when a sender has been verified.
    pub(super) waker: Option<Waker>,
    /// The time at which each member was last asked to pause sending user datagrams.
    last_pause_requests: SortedMap<NodeId, Instant>,
    /// The members to which a pause request is about to be sent.
    members_to_pause: Vec<Arc<Member>>,
    /// A lock that ensures that only one sender is verified at a time. This keeps packets in order, and lets
    /// a single ping verify all packets from one member.
    ///
    /// Each packet that is waiting for verification holds a clone of this `Rc`, so the reference count tracks
    /// the number of waiting packets.
    verification_lock: Rc<Mutex<()>>,
}

impl Backlog {
    /// Returns the time of the next attempt to deliver the packet at the front of the backlog.
    pub(super) fn next_retry(&self) -> Option<Instant> {
        self.retry.due
    }

    /// Returns true if the packet at the front of the backlog can be delivered. Also returns true if a
    /// delivery retry is due.
    pub(super) fn is_ready(&self, local_messaging: &MessagingLocal) -> bool {
        let Some(packet) = self.packets.front() else { return false };
        self.handlers_have_room(local_messaging, packet)
            || self.retry.due.is_some_and(|due| due <= Instant::now())
    }

    /// Returns whether the handlers have capacity for `packet`, apart from those that are marked as too slow. If not,
    /// Transport is woken when they have.
    fn handlers_have_room(&self, local_messaging: &MessagingLocal, packet: &WaitingPacket) -> bool {
        let handlers = &local_messaging.handlers.table;
        let waker = self.waker.as_ref().unwrap_or(Waker::noop());
        packet.content.parts.kinds().all(|kind| handlers.poll_capacity(kind, packet.message_count, waker))
    }

    /// Adds a packet, and schedules a pause request to its sender if necessary. If the backlog is full, the packet is
    /// dropped and counted.
    fn push(&mut self, core: &Core, content: Direct, senders: Senders) {
        let message_count = content.parts.count();
        let size = memory_size(&content);
        if self.bytes + size > MAX_BYTES {
            core.counters.count_drops(DropReason::HandlerBusy, message_count);
            log!(
                core,
                LogLine::HandlerBusy,
                warn,
                "datagram dropped: backlog is full because handlers are too slow"
            );
            return;
        }

        self.bytes += size;
        self.schedule_pause_request(core, &content.from);
        self.packets.push_back(WaitingPacket { content, senders, message_count });
    }

    /// If the backlog is too large, schedules a request that asks the member `from` to pause sending.
    fn schedule_pause_request(&mut self, core: &Core, from: &NodeId) {
        if self.bytes < PAUSE_THRESHOLD {
            self.last_pause_requests.clear();
            return;
        }

        let now = Instant::now();
        let last_request = self.last_pause_requests.get(from);
        let may_request = last_request.is_none_or(|last| now >= *last + PAUSE_REQUEST_INTERVAL);
        if may_request && let Some(member) = core.live_member(from) {
            self.last_pause_requests.insert(from.clone(), now);
            self.members_to_pause.push(member);
        }
    }

    /// Takes the packet at the front if its handlers have capacity, or if it has used up its retries.
    fn pop_ready(&mut self, local_messaging: &MessagingLocal) -> Option<WaitingPacket> {
        let packet = self.packets.front()?;
        if !self.handlers_have_room(local_messaging, packet) {
            let should_wait = self.retry.on_failure(Instant::now());
            if should_wait {
                return None;
            }

            // The retries are used up, so the packet is delivered anyway. The handlers without capacity are marked as
            // too slow, so that later packets do not wait for them.
            for kind in packet.content.parts.kinds() {
                local_messaging.handlers.table.stop_waiting(kind, packet.message_count);
            }
        }

        self.retry.due = None;
        let packet = self.packets.pop_front()?;
        self.bytes -= memory_size(&packet.content);
        Some(packet)
    }
}

fn memory_size(content: &Direct) -> usize {
    content.parts.as_bytes().len() + PACKET_OVERHEAD
}

impl Transport {
    /// Queues a packet of user messages for its handlers. `sender_run` is the instance number of the node that
    /// encrypted the packet, if known.
    ///
    /// If the sender is not a verified member, handlers of untyped messages see only the sender's address.
    /// Handlers of typed messages see the sender name given in the packet, unless that name belongs to a
    /// member.
    pub(super) fn queue_user_message(&self, content: Direct, addr: SocketAddr, sender_run: u64) {
        let node = &self.node;
        let is_for_other_node =
            content.to.as_ref().is_some_and(|to| node.core.view.borrow().local().id != *to);
        if is_for_other_node {
            node.core.counters.count_drop(DropReason::NotForUs);
            return;
        }

        let TransportState { backlog, non_member_limit, .. } = &mut *self.state.borrow_mut();
        let is_encrypted_by_sender = sender_run != NodeId::ANY_RUN && sender_run == content.from.run();
        let source_addresses = &node.local_messaging.senders;
        let senders = match node.core.live_member(&content.from) {
            None => Senders::non_member(addr, &content.from),
            Some(member)
                if is_encrypted_by_sender || source_addresses.is_known_address(&member, addr.ip()) =>
            {
                Senders::verified(&member)
            }
            // The packet names a member, but may be forged. Verifying it takes a ping, so the rate limit for
            // non-members applies.
            Some(member) => {
                let has_room_to_wait = Rc::strong_count(&backlog.verification_lock) <= MAX_UNVERIFIED;
                let may_verify = has_room_to_wait && non_member_limit.take(now());
                if may_verify {
                    self.verify_and_queue(backlog.verification_lock.clone(), member, content, addr);
                    return;
                }
                Senders::unverified(addr)
            }
        };
        backlog.push(&node.core, content, senders);
    }

    /// Pings `member` to verify that the packet's source address `addr` belongs to that member, and then
    /// queues the packet.
    fn verify_and_queue(&self, lock: Rc<Mutex<()>>, member: Arc<Member>, content: Direct, addr: SocketAddr) {
        let node = self.node.clone();
        let state = self.state.clone();
        self.node.local.spawn("sender", async move {
            let guard = lock.lock().await;
            let is_verified = node.local_messaging.senders.verify(&node.shared, &member, addr.ip()).await;
            let senders = if is_verified { Senders::verified(&member) } else { Senders::unverified(addr) };

            let backlog = &mut state.borrow_mut().backlog;
            backlog.push(&node.core, content, senders);
            if let Some(waker) = &backlog.waker {
                waker.wake_by_ref();
            }
            drop(guard);
        });
    }

    /// Sends the scheduled pause requests. The pause grows with the size of the backlog.
    pub(super) fn request_pauses(&self) {
        let mut state = self.state.borrow_mut();
        let members = std::mem::take(&mut state.backlog.members_to_pause);
        let threshold_multiple = u8::try_from(state.backlog.bytes / PAUSE_THRESHOLD).unwrap_or(u8::MAX);
        drop(state);

        let millis = PAUSE_MILLIS.saturating_mul(threshold_multiple);
        for member in members {
            self.request_pause(&member.id, member.addr, millis);
        }
    }

    /// Delivers one batch of queued messages to their handlers.
    pub(super) fn deliver_backlog(&self) {
        let mut delivered = 0;
        while delivered < MESSAGES_PER_TURN {
            let next = self.state.borrow_mut().backlog.pop_ready(&self.node.local_messaging);
            let Some(packet) = next else { return };
            self.deliver_packet(&packet);
            delivered += packet.message_count;
        }
    }

    /// Delivers each message in a packet to its handler.
    fn deliver_packet(&self, packet: &WaitingPacket) {
        for (kind, bytes) in packet.content.parts.parts() {
            let is_untyped = kind.is_empty();
            let sender = if is_untyped { &packet.senders.untyped } else { &packet.senders.typed };
            let message = UnlinkedMessage { bytes, reliable: false, responder: None };
            self.node.local_messaging.deliver_unlinked(sender, kind, message);
        }
    }
}
