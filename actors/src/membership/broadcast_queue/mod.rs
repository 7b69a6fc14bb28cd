//! The **BroadcastQueue** actor owns the messages that are waiting to be gossiped.
//!
//! It receives membership updates from NodeState and broadcasts from the application, and sends them in
//! gossip rounds. Other actors send their packets directly, but piggyback messages from this actor's queue on
//! those packets.
//!
//! An application's broadcast takes one of these paths:
//!
//! - It is [relayed](relays) along a tree of members if possible, and gossiped otherwise.
//! - If it is too [large] for a packet, it is sent over the link to each member.
//! - If the node has no peer yet, it is [held] until one joins.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::{Actor, Context, StreamHandler};
use bytes::Bytes;
use memberlist_protocol::gossip;
use memberlist_protocol::gossip::queue::{BroadcastOutcome, TooLarge};
use memberlist_protocol::gossip::stream_fallback::StreamFallback;
use memberlist_protocol::gossip::{MembershipUpdate, Ticket};
use memberlist_protocol::membership::{Member, NodeId, View};
use memberlist_protocol::wire::message::{Message, UserBroadcast};
use memberlist_protocol::wire::packet::packing::{PART_OVERHEAD, Packer};
use rand::RngExt;
use tokio::time::timeout_at;

use crate::context::NodeLocal;
use crate::context::actor_messages::{BroadcastRequest, ToQueue};
use crate::context::queued_broadcast::QueuedBroadcast;
use crate::membership::context::MembershipContext;
use crate::metrics::DropReason;
use crate::metrics::actor_names::QUEUE;
use crate::runtime::{LogLine, ResponseSender, Timer, Wakeup, Wakeups, log, now};
use crate::supervisor::Child;

mod held;
mod large;
mod relays;
mod stream_fallback;

use held::HeldBroadcasts;
use large::NamedBroadcasts;

/// Number of members to which a leaving node sends its leave message directly. If the gossip retransmit limit
/// is higher, that limit is used instead. In a cluster with fewer members than this, every member receives
/// the message.
const LEAVE_RECIPIENTS: usize = 128;

/// Number of packets sent to each gossip target per round while the node is leaving. A leaving node sends
/// more packets per round because it has time for only a few rounds.
const PACKETS_PER_FLUSH_ROUND: usize = 16;

/// Maximum number of early gossip rounds per gossip interval.
const MAX_EARLY_ROUNDS: u32 = 8;

/// The bytes that a packet body with one message needs besides that message: the message count, and the message's
/// framing.
const BODY_OVERHEAD: usize = 1 + PART_OVERHEAD;

/// The state of BroadcastQueue, which survives a restart of the actor.
pub(crate) struct QueueState {
    large: NamedBroadcasts,
    held: HeldBroadcasts,
    /// The members that gossip does not reach, and the recent broadcasts, which they receive over streams.
    stream_fallback: StreamFallback<UserBroadcast>,
    /// The time of the first gossip round. Later rounds follow at multiples of the gossip interval.
    first_round: Instant,
    /// `None` while there is nothing to gossip.
    next_round: Option<Instant>,
    last_round: Instant,
    /// Whether a newly queued update should be gossiped early, before the next regular gossip round.
    needs_early_round: bool,
    /// The response channel of a pending flush request. The node requests a flush while it is leaving. The response
    /// is sent once all of this node's own broadcasts have been sent.
    pending_flush: Option<ResponseSender<()>>,
}

impl QueueState {
    pub(crate) fn new(node: &NodeLocal, now: Instant) -> Self {
        let random_fraction = node.rng.borrow_mut().random::<f64>();
        let first_delay = node.core.config.gossip_interval.mul_f64(random_fraction);
        Self {
            large: NamedBroadcasts::new(),
            held: HeldBroadcasts::default(),
            stream_fallback: StreamFallback::new(&node.core.config),
            first_round: now + first_delay,
            next_round: None,
            last_round: now,
            needs_early_round: false,
            pending_flush: None,
        }
    }

    /// Returns the time of the first regular gossip round after `now`.
    fn regular_round_after(&self, now: Instant, interval: Duration) -> Instant {
        let interval_nanos = interval.as_nanos();
        let elapsed_nanos = now.saturating_duration_since(self.first_round).as_nanos();
        let nanos_into_interval = elapsed_nanos.checked_rem(interval_nanos).unwrap_or(0);
        let remaining = Duration::from_nanos((interval_nanos - nanos_into_interval) as u64);
        now.max(self.first_round) + remaining
    }
}

/// The actor that sends gossip packets and relays broadcasts.
pub(crate) struct BroadcastQueue {
    node: Rc<MembershipContext>,
    state: Rc<RefCell<QueueState>>,
    timer: Timer,
}

impl BroadcastQueue {
    pub(crate) fn new(node: Rc<MembershipContext>, state: Rc<RefCell<QueueState>>) -> Self {
        Self { node, state, timer: Timer::default() }
    }

    fn on_message(&self, message: ToQueue) {
        match message {
            ToQueue::Record(member) => {
                let id = member.id.clone();
                self.queue_membership_update(&id, MembershipUpdate::Record(member));
            }
            ToQueue::Written(update) => {
                let (id, bytes) = *update;
                self.queue_membership_update(&id, MembershipUpdate::Written(bytes));
            }
            ToQueue::Broadcast(request) if self.must_hold(&request) => self.hold(*request),
            ToQueue::Broadcast(request) => self.broadcast(*request),
            ToQueue::Forward(message) => self.forward(*message),
            ToQueue::Relay { relayed, is_new } => {
                let (broadcast, header) = *relayed;
                self.on_relay(broadcast, header, is_new);
            }
            ToQueue::Adopt(message) => self.adopt(*message),
            ToQueue::Relayed(queued) => {
                let ticket = Ticket::User(Some(*queued));
                QueuedBroadcast::sent(&self.node.core.counters, ticket, BroadcastOutcome::Sent);
            }
            ToQueue::StreamOnly(member) => self.add_stream_only(*member),
            ToQueue::Missing(missing) => {
                let (announcer, ids) = *missing;
                self.note_missing(&announcer, ids);
            }
            ToQueue::Graft(request) => {
                let (requester, ids) = *request;
                self.resend_missing(&requester, ids);
            }
            ToQueue::Flush(responder) => self.state.borrow_mut().pending_flush = Some(responder),
            ToQueue::SendLeave(request) => {
                let (leave_message, responder) = *request;
                self.send_leave(&leave_message, responder);
            }
        }
    }

    /// Queues a membership update about the node `id` for gossip.
    fn queue_membership_update(&self, id: &NodeId, update: MembershipUpdate) {
        let result = self.node.local.gossip.borrow_mut().news(id, update, now());
        match result {
            Ok(pruned) => self.count_pruned(pruned),
            Err(TooLarge { .. }) => self.node.local.report_too_large(),
        }
        self.state.borrow_mut().needs_early_round = self.node.core.config.gossip_at_once;
    }

    /// Starts to send a broadcast that this node created. It cancels the older broadcasts whose name equals its
    /// `name`, or appears in its `replaces`.
    fn broadcast(&self, request: BroadcastRequest) {
        let node = &self.node;
        // A leave waits for this broadcast for as long as its `unsent_token` exists.
        let BroadcastRequest { name, replaces, message, gossiped, reserved, responder, unsent_token, .. } =
            request;

        // An older broadcast may be relayed, large or gossiped, whichever path this broadcast takes. Relayed
        // broadcasts are cancelled here, and each path below cancels the other two kinds.
        let replaced_ids = self.state.borrow_mut().stream_fallback.invalidate(name.as_deref(), &replaces);
        node.relays.borrow_mut().replace(&replaced_ids, |queued, outcome| {
            QueuedBroadcast::ended(Some(queued), outcome);
        });

        if !gossiped {
            self.send_large(name, &replaces, message, reserved, responder);
            return;
        }

        self.invalidate_large(name.as_deref(), &replaces);
        let queued = QueuedBroadcast { at: now(), responder, _unsent_token: unsent_token };
        let is_relayed = self.can_relay(&message) && self.take_relay_token();
        if is_relayed {
            node.local.gossip.borrow_mut().invalidate(name.as_deref(), &replaces, QueuedBroadcast::ended);
            self.relay_own(name, message, queued);
        } else {
            self.gossip_own(name, &replaces, message, queued);
        }
    }

    /// Queues a broadcast that this node created for gossip, in place of the gossiped broadcasts that it replaces.
    fn gossip_own(
        &self,
        name: Option<Arc<str>>,
        replaces: &[String],
        message: UserBroadcast,
        queued: QueuedBroadcast,
    ) {
        let Some((bytes, message)) = self.encode_broadcast(message) else { return };

        let mut pruned = 0;
        let mut gossip = self.node.local.gossip.borrow_mut();
        let result = gossip.user(name.clone(), replaces, bytes, Some(queued), report_removals(&mut pruned));
        drop(gossip);

        self.count_pruned(pruned);
        match result {
            Ok(()) => self.keep_for_streams(name, message),
            Err(TooLarge { .. }) => self.node.local.report_too_large(),
        }
    }

    /// Queues a broadcast that was received from another node, so that this node gossips it further.
    fn forward(&self, message: UserBroadcast) {
        let Some((bytes, message)) = self.encode_broadcast(message) else { return };

        let mut pruned = 0;
        let mut gossip = self.node.local.gossip.borrow_mut();
        let result = if bytes.len() > gossip.max_len() {
            self.forward_in_own_packets(&bytes)
        } else {
            gossip.forward(bytes, report_removals(&mut pruned))
        };
        drop(gossip);

        self.count_pruned(pruned);
        match result {
            Ok(()) => self.keep_for_streams(None, message),
            Err(TooLarge { .. }) => self.node.local.report_too_large(),
        }
    }

    /// Encodes a broadcast. The encoder needs an owned [`Message`], so the broadcast is moved in and returned again.
    fn encode_broadcast(&self, broadcast: UserBroadcast) -> Option<(Bytes, UserBroadcast)> {
        let message = Message::User(broadcast);
        let bytes = self.node.core.config.wire.encoded(&message, usize::MAX).ok()?;
        let Message::User(broadcast) = message else { return None };
        Some((bytes, broadcast))
    }

    /// Forwards a broadcast immediately in dedicated packets. The node that created the broadcast may use a
    /// larger packet size than this node. In that case, the broadcast may not fit into this node's regular
    /// packets.
    fn forward_in_own_packets(&self, bytes: &[u8]) -> Result<(), TooLarge> {
        let node = &self.node;
        let max = node.shared.longest_datagram();
        if bytes.len() > max {
            return Err(TooLarge { len: bytes.len(), max });
        }

        let mut body = vec![0; BODY_OVERHEAD + bytes.len()];
        Packer::body(&mut body).push_encoded(bytes);

        // These packets replace all gossip rounds, so they go to as many members as those rounds would reach.
        let recipient_count = node.core.retransmit_limit() as usize;
        let recipients = node.core.random_peers(recipient_count, &mut node.local.rng.borrow_mut());
        for member in recipients {
            node.local.send(member.addr, member.id.run(), &body, None);
        }
        Ok(())
    }

    /// Counts and logs the messages that were evicted from a full queue.
    fn count_pruned(&self, pruned: usize) {
        let node = &self.node;
        if pruned > 0 {
            node.core.counters.count_drops(DropReason::Pruned, pruned);
            log!(
                node.core,
                LogLine::Pruned,
                warn,
                "gossip queue is full; dropped the most often transmitted messages"
            );
        }
    }

    /// Sends the leave message to random members, and responds with the number of recipients. The message is
    /// sent immediately, because the node may stop before the next gossip round.
    fn send_leave(&self, leave_message: &[u8], responder: ResponseSender<usize>) {
        let node = &self.node;
        let retransmit_limit = node.core.retransmit_limit();
        let member_count = LEAVE_RECIPIENTS.max(retransmit_limit as usize);
        let members = node.core.random_peers(member_count, &mut node.local.rng.borrow_mut());

        let mut gossip = node.local.gossip.borrow_mut();
        let report_outcome = |ticket, outcome| QueuedBroadcast::sent(&node.core.counters, ticket, outcome);
        let mut udp_recipients = 0;
        let mut stream_addrs = Vec::new();
        for member in &members {
            let Some(body) = gossip.packet_of(leave_message, retransmit_limit, report_outcome) else {
                continue;
            };
            let is_sent = node.local.send_now(member.addr, member.id.run(), body);
            if !is_sent {
                continue;
            }
            if node.local.uses_stream(member.addr) {
                stream_addrs.push(member.addr);
            } else {
                udp_recipients += 1;
            }
        }

        if stream_addrs.is_empty() {
            let _ = responder.send(udp_recipients);
        } else {
            self.respond_when_written(&stream_addrs, udp_recipients, responder);
        }
    }

    /// Responds with the number of recipients once the packet streams to `addrs` have written the leave message. A
    /// packet stream may still have to be dialled, and its queue is lost when the node stops.
    fn respond_when_written(
        &self,
        addrs: &[SocketAddr],
        udp_recipients: usize,
        responder: ResponseSender<usize>,
    ) {
        let node = &self.node;
        let streams = node.local.packet_streams.borrow();
        let writes: Vec<_> =
            addrs.iter().filter_map(|addr| streams.get(*addr)).map(|stream| stream.when_written()).collect();
        let deadline = (now() + node.core.config.probe_timeout).into();

        node.local.spawn("leave", async move {
            let mut recipients = udp_recipients;
            for write in writes {
                if let Ok(Ok(())) = timeout_at(deadline, write).await {
                    recipients += 1;
                }
            }
            let _ = responder.send(recipients);
        });
    }

    /// Expires the old entries of the stream fallback, and runs a gossip round if one is due.
    fn on_timer(&self) {
        let now = now();
        let mut state = self.state.borrow_mut();
        state.stream_fallback.expire(now);
        if state.next_round.is_none_or(|due| now < due) {
            return;
        }

        state.next_round = None;
        state.last_round = now;
        state.needs_early_round = false;
        state.held.confirm();
        drop(state);

        self.run_round(now);
    }

    fn run_round(&self, start: Instant) {
        let node = &self.node;
        let view = node.core.view();
        let targets = gossip::targets(&view, &node.core.config, start, &mut *node.local.rng.borrow_mut());
        if targets.is_empty() {
            // There are no gossip targets, so empty the queue. Nodes that join later receive the full state
            // instead.
            node.local.gossip.borrow_mut().finish(QueuedBroadcast::ended);
        } else {
            self.send_gossip(&targets, &view);
        }
        node.core.counters.gossip.observe(now().saturating_duration_since(start));

        // Update the relay ring here, because every membership change is followed by gossip rounds.
        node.relays.borrow_mut().keep_ready(&view, &node.core.config);
    }

    /// Sends each target one gossip packet, or several packets if the node is leaving.
    fn send_gossip(&self, targets: &[Arc<Member>], view: &View) {
        let node = &self.node;
        let is_flushing = self.state.borrow().pending_flush.is_some();
        let packets_per_target = if is_flushing { PACKETS_PER_FLUSH_ROUND } else { 1 };

        // If a round reaches all members, send them all the same packet. With different packets, parts of a
        // long queue could miss some members, because a small cluster has few nodes to forward them.
        let reaches_all_members = view.alive_count() <= targets.len() + 1;
        let targets_per_packet = if reaches_all_members { targets.len() } else { 1 };
        // The queue counts each packet as one transmission, however many targets receive it.
        let retransmit_limit = node.core.retransmit_limit().div_ceil(targets_per_packet as u32);

        let mut gossip = node.local.gossip.borrow_mut();
        let report_outcome = |ticket, outcome| QueuedBroadcast::sent(&node.core.counters, ticket, outcome);
        for _ in 0..packets_per_target {
            for group in targets.chunks(targets_per_packet) {
                let Some(body) = gossip.packet(retransmit_limit, report_outcome) else { return };
                for target in group {
                    node.local.send(target.addr, target.id.run(), body, None);
                }
            }
        }
    }

    /// Responds to the callers that need not wait any longer, and schedules the next wake-up.
    fn end_turn(&self) {
        let config = &self.node.core.config;
        let is_gossip_enabled = !config.gossip_interval.is_zero() && config.gossip_nodes > 0;

        if !is_gossip_enabled || !self.node.messaging.has_queued_broadcasts() {
            self.finish_flush();
        }
        if !is_gossip_enabled {
            self.confirm_without_rounds();
        }

        self.schedule_round(is_gossip_enabled);
        self.node.local.update_queue_metrics(&self.node.local.gossip.borrow());
        self.set_timer();
    }

    fn finish_flush(&self) {
        if let Some(responder) = self.state.borrow_mut().pending_flush.take() {
            let _ = responder.send(());
        }
    }

    /// Reports the outcomes that a gossip round would report if gossip were enabled.
    fn confirm_without_rounds(&self) {
        let is_alone = self.node.core.view.borrow().alive_count() == 1;
        if is_alone {
            // Empty the queue, because nodes that join later receive the full state instead.
            self.node.local.gossip.borrow_mut().finish(QueuedBroadcast::ended);
        }
        self.state.borrow_mut().held.confirm();
    }

    /// Chooses the time of the next gossip round, unless there is nothing to gossip.
    fn schedule_round(&self, is_gossip_enabled: bool) {
        let mut state = self.state.borrow_mut();
        let interval = self.node.core.config.gossip_interval;

        let has_work = !self.node.local.gossip.borrow().is_empty() || state.held.has_waiting_callers();
        if !is_gossip_enabled || !has_work {
            state.next_round = None;
        } else if state.next_round.is_none() {
            state.next_round = Some(state.regular_round_after(now(), interval));
        }

        // Speed up for a new membership update or a leave.
        let is_flushing = state.pending_flush.is_some();
        if state.needs_early_round || is_flushing {
            let early_round = now().max(state.last_round + interval / MAX_EARLY_ROUNDS);
            state.next_round = state.next_round.map(|round| round.min(early_round));
        }

        // Slow down if round trips take longer than a round, because the peers are already overloaded.
        let round_trip = self.node.detector.borrow().usual_round_trip();
        if round_trip > interval && !is_flushing {
            state.next_round = state.next_round.map(|round| round.max(state.last_round + round_trip));
        }
    }

    fn set_timer(&self) {
        let state = self.state.borrow();
        let deadlines =
            [state.next_round, self.node.relays.borrow().next_due(), state.stream_fallback.next_due()];
        self.timer.set(deadlines.into_iter().flatten().min());
    }
}

/// Returns the callback for the broadcasts that leave the gossip queue when another is added. It reports each outcome
/// to the broadcast's caller, and counts the evicted broadcasts in `pruned`.
fn report_removals(pruned: &mut usize) -> impl FnMut(Option<QueuedBroadcast>, BroadcastOutcome) {
    move |queued, outcome| {
        if outcome == BroadcastOutcome::Pruned {
            *pruned += 1;
        }
        QueuedBroadcast::ended(queued, outcome);
    }
}

impl Actor for BroadcastQueue {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        self.end_turn();

        let inbox = self.node.shared.mailboxes.queue.clone();
        let wakeups = Wakeups::new(inbox, self.timer.clone(), None);
        Self::add_stream(wakeups, ctx);
    }
}

impl actix::Supervised for BroadcastQueue {}

impl Child for BroadcastQueue {}

impl StreamHandler<Wakeup> for BroadcastQueue {
    fn handle(&mut self, _: Wakeup, _: &mut Context<Self>) {
        // Every new member causes a membership update, which wakes this actor.
        self.release_held();

        let inbox = &self.node.shared.mailboxes.queue;
        self.node.core.turn(QUEUE, inbox, |message| self.on_message(message));

        self.node.core.hooks.fail_point(QUEUE, "tick");
        self.on_timer();
        self.send_relays();
        self.end_turn();
    }
}
