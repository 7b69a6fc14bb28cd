//! The **BroadcastQueue** actor owns the messages that are waiting to be gossiped.
//!
//! It receives membership updates from NodeState and broadcasts from the application, and sends them in
//! gossip rounds. Other actors send their packets directly, but piggyback messages from this actor's queue on
//! those packets.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use actix::{Actor, Context, StreamHandler};
use bytes::Bytes;
use memberlist_protocol::gossip;
use memberlist_protocol::gossip::queue::{BroadcastOutcome, TooLarge};
use memberlist_protocol::gossip::stream_fallback::StreamFallback;
use memberlist_protocol::gossip::{Gossip, MembershipUpdate, Ticket};
use memberlist_protocol::membership::{Member, NodeId};
use memberlist_protocol::wire::message::{Message, UserBroadcast};
use memberlist_protocol::wire::packet::packing::{PART_OVERHEAD, Packer};
use rand::RngExt;
use tokio::time::timeout_at;

use crate::context::NodeLocal;
use crate::context::actor_messages::{BroadcastRequest, ToQueue};
use crate::context::delivery::{BroadcastFanout, QueuedBroadcast};
use crate::membership::context::MembershipNode;
use crate::metrics::DropReason;
use crate::metrics::actor_names::QUEUE;
use crate::runtime::{LogLine, Reply, Timer, Wakeup, Wakeups, log, now};
use crate::supervisor::Child;

mod held;
mod large;
mod relays;
mod stream_fallback;

use held::HeldBroadcasts;

/// Number of members to which a leaving node sends its leave message directly. If the gossip retransmit limit
/// is higher, that limit is used instead. In a cluster with fewer members than this, every member receives
/// the message.
const LEAVE_RECIPIENTS: usize = 128;

/// Number of packets sent to each gossip target per round while the node is leaving. A leaving node sends
/// more packets per round because it has time for only a few rounds.
const PACKETS_PER_FLUSH_ROUND: usize = 16;

/// The state of BroadcastQueue, which survives a restart of the actor.
pub(crate) struct QueueState {
    /// The broadcasts that are too large for gossip and are being sent over streams, each with its optional
    /// name.
    large: Vec<(Option<Arc<str>>, Weak<BroadcastFanout>)>,
    held: HeldBroadcasts,
    /// The members that gossip does not reach, and the recent broadcasts, which they receive over streams.
    stream_fallback: StreamFallback<UserBroadcast>,
    /// The time of the first gossip round. Later rounds follow at multiples of the gossip interval.
    first_tick: Instant,
    next_tick: Option<Instant>,
    last_round: Instant,
    /// Whether a newly queued update should be gossiped early, before the next regular gossip round.
    fresh: bool,
    /// The reply channel of a pending flush request. The node requests a flush while it is leaving. The reply
    /// is sent once all of this node's own broadcasts have been sent.
    flushing: Option<Reply<()>>,
}

impl QueueState {
    pub(crate) fn new(node: &NodeLocal, now: Instant) -> Self {
        let phase = node.core.config.gossip_interval.mul_f64(node.rng.borrow_mut().random::<f64>());
        Self {
            large: Vec::new(),
            held: HeldBroadcasts::default(),
            stream_fallback: StreamFallback::new(&node.core.config),
            first_tick: now + phase,
            next_tick: None,
            last_round: now,
            fresh: false,
            flushing: None,
        }
    }

    /// Returns the time of the first scheduled gossip round after `now`.
    fn tick_after(&self, now: Instant, interval: Duration) -> Instant {
        let (passed, tick) = (now.saturating_duration_since(self.first_tick).as_nanos(), interval.as_nanos());
        let left = tick - passed.checked_rem(tick).unwrap_or(0);
        now.max(self.first_tick) + Duration::from_nanos(left as u64)
    }
}

/// The actor that sends gossip packets and relays broadcasts.
pub(crate) struct BroadcastQueue {
    node: Rc<MembershipNode>,
    state: Rc<RefCell<QueueState>>,
    timer: Timer,
}

impl BroadcastQueue {
    pub(crate) fn new(node: Rc<MembershipNode>, state: Rc<RefCell<QueueState>>) -> Self {
        Self { node, state, timer: Timer::default() }
    }

    fn on_message(&self, item: ToQueue) {
        let node = &self.node;
        match item {
            ToQueue::Record(member) => {
                self.membership_update(&member.id.clone(), MembershipUpdate::Record(member))
            }
            ToQueue::Written(update) => {
                self.membership_update(&update.0, MembershipUpdate::Written(update.1));
            }
            ToQueue::Broadcast(request) if self.must_hold(&request) => self.hold(*request),
            ToQueue::Broadcast(request) => self.broadcast(*request),
            ToQueue::Forward(message) => self.forward(*message),
            ToQueue::Relay { relayed, is_new } => self.on_relay(relayed.0, relayed.1, is_new),
            ToQueue::Adopt(message) => self.adopt(*message),
            ToQueue::Relayed(waiting) => {
                let ticket = Ticket::User(Some(*waiting));
                QueuedBroadcast::sent(&node.core.counters, ticket, BroadcastOutcome::Sent);
            }
            ToQueue::StreamOnly(member) => self.add_stream_only(*member),
            ToQueue::Missing(missing) => {
                let (announcer, ids) = *missing;
                let mut relays = node.relays.borrow_mut();
                ids.into_iter().for_each(|id| relays.missing.note(id, &announcer, now()));
            }
            ToQueue::Graft(graft) => self.on_graft(&graft.0, graft.1),
            ToQueue::Flush(reply) => self.state.borrow_mut().flushing = Some(reply),
            ToQueue::SendLeave(leave_message) => {
                let (bytes, reply) = *leave_message;
                self.send_leave(&bytes, reply);
            }
        }
    }

    /// Starts to send a broadcast that this node created.
    fn broadcast(&self, request: BroadcastRequest) {
        let node = &self.node;
        let BroadcastRequest { name, replaces, message, gossiped, spread, own, .. } = request;
        let old = self.state.borrow_mut().stream_fallback.invalidate(name.as_deref(), &replaces);
        node.relays.borrow_mut().replace(&old, |old, end| QueuedBroadcast::ended(Some(old), end));

        if gossiped {
            self.invalidate_large(name.as_deref(), &replaces);
            let waiting = QueuedBroadcast { at: now(), spread, _own: own };
            if self.relays(&message) {
                let mut gossip = node.local.gossip.borrow_mut();
                gossip.invalidate(name.as_deref(), &replaces, QueuedBroadcast::ended);
                drop(gossip);
                return self.relay_own(name, message, waiting);
            }
            self.user(name.clone(), message, |gossip, bytes, ended| {
                gossip.user(name, &replaces, bytes, Some(waiting), ended)
            });
        } else {
            self.fan_out(name, &replaces, message, spread);
        }
    }

    /// Queues a membership update about the node `about` for gossip.
    fn membership_update(&self, about: &NodeId, update: MembershipUpdate) {
        let node = &self.node;
        match node.local.gossip.borrow_mut().news(about, update, now()) {
            Ok(pruned) => self.count_pruned(pruned),
            Err(_) => node.local.no_room(),
        }
        self.state.borrow_mut().fresh = node.core.config.gossip_at_once;
    }

    /// Encodes a user broadcast and calls `put` to add it to the gossip queue. Broadcasts that are evicted
    /// from the queue to make room are counted in the metrics. Members that gossip does not reach receive the
    /// broadcast over a stream instead.
    fn user(
        &self,
        name: Option<Arc<str>>,
        message: UserBroadcast,
        put: impl FnOnce(
            &mut Gossip<QueuedBroadcast>,
            Bytes,
            &mut dyn FnMut(Option<QueuedBroadcast>, BroadcastOutcome),
        ) -> Result<(), TooLarge>,
    ) {
        let message = Message::User(message);
        let encoded = self.node.core.config.wire.encoded(&message, usize::MAX);
        let (Ok(bytes), Message::User(message)) = (encoded, message) else { return };
        let mut pruned = 0;
        let queued = put(&mut self.node.local.gossip.borrow_mut(), bytes, &mut |ticket, end| {
            pruned += usize::from(end == BroadcastOutcome::Pruned);
            QueuedBroadcast::ended(ticket, end);
        });
        self.count_pruned(pruned);
        match queued {
            Ok(()) => self.keep_for_streams(name, message),
            Err(_) => self.node.local.no_room(),
        }
    }

    /// Queues a broadcast that was received from another node, so that this node gossips it further.
    fn forward(&self, message: UserBroadcast) {
        self.user(None, message, |gossip, bytes, ended| {
            if bytes.len() > gossip.max_len() {
                return self.forward_in_own_packets(&bytes);
            }
            gossip.forward(bytes, ended)
        });
    }

    /// Forwards a broadcast immediately in dedicated packets. The node that created the broadcast may use a
    /// larger packet size than this node. In that case, the broadcast may not fit into this node's regular
    /// packets.
    fn forward_in_own_packets(&self, bytes: &[u8]) -> Result<(), TooLarge> {
        let (node, max) = (&self.node, self.node.shared.longest_datagram());
        if bytes.len() > max {
            return Err(TooLarge { len: bytes.len(), max });
        }
        let mut body = vec![0; 1 + PART_OVERHEAD + bytes.len()];
        Packer::body(&mut body).push_encoded(bytes);
        for member in
            node.core.random_peers(node.core.retransmit_limit() as usize, &mut node.local.rng.borrow_mut())
        {
            node.local.send(member.addr, member.id.run(), &body, None);
        }
        Ok(())
    }

    fn count_pruned(&self, pruned: usize) {
        let node = &self.node;
        if pruned > 0 {
            node.core.counters.drop_many(DropReason::Pruned, pruned);
            log!(
                node.core,
                LogLine::Pruned,
                warn,
                "gossip queue is full; dropped the most often transmitted messages"
            );
        }
    }

    /// Sends the leave message to random members, and replies with the number of recipients. The message is
    /// sent immediately, because the node may stop before the next gossip round.
    fn send_leave(&self, bytes: &[u8], reply: Reply<usize>) {
        let (node, limit) = (&self.node, self.node.core.retransmit_limit());
        let members =
            node.core.random_peers((limit as usize).max(LEAVE_RECIPIENTS), &mut node.local.rng.borrow_mut());
        let mut gossip = node.local.gossip.borrow_mut();
        let ended = |ticket, end| QueuedBroadcast::sent(&node.core.counters, ticket, end);
        let mut send = |member: &Arc<Member>| {
            let packet = gossip.packet_of(bytes, limit, ended);
            packet.is_some_and(|body| node.local.send_now(member.addr, member.id.run(), body))
        };
        let (streamed, direct): (Vec<_>, Vec<_>) = members
            .iter()
            .filter(|member| send(member))
            .partition(|member| node.local.uses_stream(member.addr));
        let mut recipients = direct.len();
        if streamed.is_empty() {
            let _ = reply.send(recipients);
            return;
        }
        // A packet stream may still have to be dialled, and its queue is lost when the node stops.
        let streams = node.local.packet_streams.borrow();
        let writes: Vec<_> =
            streamed.iter().filter_map(|m| Some(streams.get(m.addr)?.when_written())).collect();
        let deadline = (now() + node.core.config.probe_timeout).into();
        node.local.spawn("leave", async move {
            for written in writes {
                recipients += usize::from(matches!(timeout_at(deadline, written).await, Ok(Ok(()))));
            }
            let _ = reply.send(recipients);
        });
    }

    /// Runs a gossip round if one is due. Each randomly chosen target gets one packet, or several packets if
    /// the node is leaving.
    fn on_timer(&self) {
        let (node, now) = (&self.node, now());
        self.state.borrow_mut().stream_fallback.expire(now);
        if self.state.borrow().next_tick.is_none_or(|at| at > now) {
            return;
        }
        {
            let mut state = self.state.borrow_mut();
            (state.next_tick, state.last_round, state.fresh) = (None, now, false);
            state.held.confirm();
        }
        let view = node.core.view.borrow().clone();
        let limit = node.core.retransmit_limit();
        let packets = if self.state.borrow().flushing.is_some() { PACKETS_PER_FLUSH_ROUND } else { 1 };
        let targets = gossip::targets(&view, &node.core.config, now, &mut *node.local.rng.borrow_mut());
        if targets.is_empty() {
            // There are no gossip targets, so empty the queue. Nodes that join later receive the full state
            // instead.
            node.local.gossip.borrow_mut().finish(QueuedBroadcast::ended);
        }
        // If a round reaches all members, send them all the same packet. With different packets, parts of a
        // long queue could miss some members, because a small cluster has few nodes to forward them.
        let (to_each, limit) = match targets.len() {
            several @ 2.. if view.alive_count() <= several + 1 => (several, limit.div_ceil(several as u32)),
            _ => (1, limit),
        };
        for same in std::iter::repeat_n(&targets, packets).flat_map(|targets| targets.chunks(to_each)) {
            let ended = |ticket, end| QueuedBroadcast::sent(&node.core.counters, ticket, end);
            let mut gossip = node.local.gossip.borrow_mut();
            let Some(body) = gossip.packet(limit, ended) else { break };
            for target in same {
                node.local.send(target.addr, target.id.run(), body, None);
            }
        }
        node.core.counters.gossip.observe(self::now().saturating_duration_since(now));
        // Update the relay ring here, because every membership change is followed by gossip rounds.
        node.relays.borrow_mut().keep_ready(&view, &node.core.config);
    }

    /// Schedules the next gossip round, unless the gossip queue is empty.
    fn set_timer(&self) {
        let (mut state, mut gossip) = (self.state.borrow_mut(), self.node.local.gossip.borrow_mut());
        let interval = self.node.core.config.gossip_interval;
        let off = interval.is_zero() || self.node.core.config.gossip_nodes == 0;
        if (off || !self.node.messaging.has_queued_broadcasts())
            && let Some(reply) = state.flushing.take()
        {
            let _ = reply.send(());
        }
        if off && self.node.core.view.borrow().alive_count() == 1 {
            // This node is alone, so empty the queue. Nodes that join later receive the full state instead.
            gossip.finish(QueuedBroadcast::ended);
        }
        if off {
            state.held.confirm();
        }
        state.next_tick = match state.next_tick {
            _ if off || (gossip.is_empty() && !state.held.has_waiting_callers()) => None,
            None => Some(state.tick_after(now(), interval)),
            some => some,
        };
        if state.fresh || state.flushing.is_some() {
            let soon = now().max(state.last_round + interval / 8);
            state.next_tick = state.next_tick.map(|at| at.min(soon));
        }
        // Slow down if round trips take longer than a round, because the peers are already overloaded.
        let usual = self.node.detector.borrow().usual_round_trip();
        if usual > interval && state.flushing.is_none() {
            state.next_tick = state.next_tick.map(|at| at.max(state.last_round + usual));
        }
        self.node.local.update_queue_metrics(&gossip);
        let relays = self.node.relays.borrow().next_due();
        let kept = state.stream_fallback.next_due();
        self.timer.set([state.next_tick, relays, kept].into_iter().flatten().min());
    }
}

impl Actor for BroadcastQueue {
    type Context = Context<Self>;
}

impl actix::Supervised for BroadcastQueue {}

impl Child for BroadcastQueue {
    fn boot(&mut self, ctx: &mut Context<Self>) {
        self.set_timer();
        Self::add_stream(
            Wakeups::new(self.node.shared.mailboxes.queue.clone(), self.timer.clone(), None),
            ctx,
        );
    }
}

impl StreamHandler<Wakeup> for BroadcastQueue {
    fn handle(&mut self, _: Wakeup, _: &mut Context<Self>) {
        // Every new member causes a membership update, which wakes this actor.
        self.release_held();
        self.node.core.turn(QUEUE, &self.node.shared.mailboxes.queue, |item| self.on_message(item));
        self.node.core.hooks.fail_point(QUEUE, "tick");
        self.on_timer();
        self.send_relays();
        self.set_timer();
    }
}
