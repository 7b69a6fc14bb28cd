//! Relayed broadcasts, which spread along a tree.
//!
//! A node that has a broadcast splits its [segment of the ring](super::ring) into parts and sends the payload
//! to one member in each part. That member relays the payload to the rest of its part (eager push). Each
//! member thus receives the payload once, and the number of hops is logarithmic in the cluster size.
//!
//! Relays are acknowledged. An unacknowledged relay is retried, first to the same member and then to other
//! members of the part.
//!
//! Announcements repair the remaining losses. A node that receives a broadcast soon announces its ID to a few
//! random members (lazy push), and then piggybacks the ID on packets to many more. A member that is missing
//! an announced broadcast requests it. If still no relay arrives, the relays have missed that part of the
//! ring, and the member *adopts* the broadcast: it relays the broadcast itself.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::{Rng, RngExt};

use super::missing::MissingBroadcasts;
use super::outbox::{Outbox, PendingRelay};
use super::queue::BroadcastOutcome;
use super::ring::{Ring, Segment, place};
use super::stream_fallback::StreamFallback;
use crate::config::Config;
use crate::internal::{Backoff, SortedMap};
use crate::membership::{Member, NodeId, View};
use crate::util::rate_limit::TokenBucket;
use crate::util::timer_queue::TimerQueue;
use crate::wire::message::UserBroadcast;
use crate::wire::native::RELAY_OVERHEAD;
use crate::wire::packet::packing::PART_OVERHEAD;
use crate::wire::relay::BroadcastId;

/// Maximum number of broadcasts that a node relays per second. Broadcasts above this rate are queued for
/// ordinary gossip instead, which sends them more gradually.
pub const MAX_PER_SECOND: usize = 2000;

/// Number of random members that are told about a broadcast shortly after this node receives it.
const ANNOUNCE_FANOUT: usize = 2;

/// Maximum number of broadcast IDs to collect before announcing them. If more accumulate, they are announced
/// immediately.
const MAX_ANNOUNCE_BATCH: usize = 64;

/// Maximum number of tracked broadcasts that arrived outside the relay tree. This node tracks such broadcasts
/// because it may have to relay them itself. Once the limit is reached, no more are tracked.
const MAX_ADOPTED: usize = 1024;

/// Maximum number of retries of an unacknowledged relay.
const MAX_RETRIES: u32 = 5;

/// The delay between the retries of a relay doubles after this many retries.
const RETRIES_PER_DOUBLING: u32 = 3;

/// The sequence number of a relay message that needs no ack.
const NO_ACK_SEQ: u32 = 0;

/// Maximum encoding overhead of a broadcast in bytes, excluding its names and payload. The terms are the
/// message type, the origin's instance ID, the sequence number and three length fields.
const BROADCAST_OVERHEAD: usize = 1 + 8 + 9 + 1 + 1 + 3;

/// The node state that [`Relays`] needs access to.
#[doc(alias = "context")]
pub struct Surroundings<'a, R: ?Sized> {
    /// The current membership view.
    pub view: &'a View,
    /// The node's configuration.
    pub config: &'a Config,
    /// The recently seen broadcasts.
    pub recent: &'a StreamFallback<UserBroadcast>,
    /// The current time.
    pub now: Instant,
    /// The random number generator.
    pub rng: &'a mut R,
    /// Returns the round-trip time to a member, if known.
    pub rtt: &'a dyn Fn(&NodeId) -> Option<Duration>,
}

/// Tracks the broadcasts that this node is relaying. Also tracks broadcasts that peers have announced but
/// that have not arrived.
///
/// `T` is the *ticket*: an application-level value that identifies one of this node's own broadcasts when its
/// outcome is reported.
#[derive(Debug)]
pub struct Relays<T> {
    /// How long to wait for the ack to a relay message. The wait is longer if the receiver's round-trip time
    /// is known to be high.
    ack_timeout: Duration,
    ring: Ring,
    /// The broadcasts that this node has yet to relay, or whose relays are waiting for acks.
    open: SortedMap<BroadcastId, OpenRelay<T>>,
    /// Number of broadcasts in `open` that originate from this node.
    own_broadcasts: usize,
    /// Maps the sequence number of each unacknowledged relay to its broadcast.
    expected: SortedMap<u32, BroadcastId>,
    /// For each broadcast, the time at which its unacknowledged relays are retried.
    retry_timers: TimerQueue<BroadcastId>,
    /// The broadcasts that the next call to [`Self::send`] will relay, grouped by ring segment. Broadcasts
    /// for the same segment go to the same members and share packets.
    queued: SortedMap<Segment, Vec<BroadcastId>>,
    /// Broadcasts that reached this node by a route other than the relay tree, each with a deadline. If no
    /// relay message for such a broadcast arrives by the deadline, this node relays the broadcast itself.
    adopted: TimerQueue<BroadcastId>,
    /// Broadcasts that this node has received but has not yet announced to any member.
    unannounced: Vec<BroadcastId>,
    announce_at: Option<Instant>,
    /// The broadcasts that were announced to this node but have not arrived.
    pub missing: MissingBroadcasts,
    outbox: Outbox,
    rate_limit: TokenBucket,
}

#[derive(Debug)]
struct OpenRelay<T> {
    /// Identifies one of this node's own broadcasts. It is `None` for a peer's broadcast.
    ticket: Option<T>,
    /// The parts whose relay messages have not been acknowledged yet.
    parts: Vec<Part>,
    /// Number of retries so far.
    retries: u32,
}

/// A subrange of the ring, together with the member that was asked to relay a broadcast to everyone in that
/// subrange.
#[derive(Debug)]
struct Part {
    /// The sequence number of the relay message, which the ack repeats.
    seq: u32,
    segment: Segment,
    to: NodeId,
}

impl Part {
    /// Chooses the receiver of a retry. The first retry goes to the same member, if that member is still
    /// alive or suspect. Any other retry goes to the next member of the part.
    fn retry_receiver<'a>(&self, retry: u32, view: &'a View, ring: &'a Ring) -> Option<&'a Arc<Member>> {
        if retry == 1
            && let Some(member) = view.get(self.to.name())
            && member.id == self.to
            && member.state.is_present()
        {
            return Some(member);
        }
        ring.substitute(self.segment, &self.to)
    }
}

impl<T> Relays<T> {
    /// Creates an empty relay state.
    pub fn new(config: &Config) -> Self {
        let ack_timeout = config.gossip_interval / 2;
        Self {
            ack_timeout,
            ring: Ring::default(),
            open: SortedMap::new(),
            own_broadcasts: 0,
            expected: SortedMap::new(),
            retry_timers: TimerQueue::default(),
            queued: SortedMap::new(),
            adopted: TimerQueue::default(),
            unannounced: Vec::new(),
            announce_at: None,
            missing: MissingBroadcasts::new(ack_timeout),
            outbox: Outbox::default(),
            rate_limit: TokenBucket::new(MAX_PER_SECOND),
        }
    }

    /// If the cluster is large, updates the hash ring to match `view`.
    ///
    /// Without this advance update, each node on a broadcast's path would have to update its ring before
    /// relaying. That would slow the broadcast down.
    pub fn keep_ready(&mut self, view: &View, config: &Config) {
        if config.wire.has_relays() && view.members().is_large() {
            self.ring.follow(view);
        }
    }

    /// Returns `true` if this node's broadcasts can be sent along the relay tree. The node must have a peer.
    /// Gossip and probes must also be enabled, because their packets are used to repair losses.
    ///
    /// If they are enabled, this also updates the hash ring to match `view`.
    pub fn are_on(&mut self, view: &View, config: &Config) -> bool {
        let is_gossip_enabled = config.gossip_nodes > 0 && !config.gossip_interval.is_zero();
        let is_probing_enabled = !config.probe_interval.is_zero();
        if !config.wire.has_relays() || !is_gossip_enabled || !is_probing_enabled {
            return false;
        }

        self.ring.follow(view);
        self.ring.has_peers()
    }

    /// Consumes one token from the relay rate limiter. Returns `false` if the limit of [`MAX_PER_SECOND`]
    /// broadcasts has been reached.
    pub fn has_room(&mut self, now: Instant) -> bool {
        self.rate_limit.take(now)
    }

    /// Starts relaying one of this node's broadcasts to all peers.
    pub fn begin(&mut self, id: BroadcastId, ticket: T) {
        self.own_broadcasts += 1;
        let all_peers = Segment::all_but(self.ring.own());
        self.open_relay(all_peers, id, Some(ticket));
    }

    /// Returns the number of this node's own broadcasts that are still waiting for relay acks.
    pub fn own(&self) -> usize {
        self.own_broadcasts
    }

    /// Returns `true` if `segment` contains any peers, according to the view last passed to [`Self::are_on`].
    pub fn has_members(&self, segment: Segment) -> bool {
        self.ring.count(segment) > 0
    }

    /// Queues a peer's broadcast, so that the next call to [`Self::send`] relays it to the members of
    /// `segment`.
    pub fn look_after(&mut self, segment: Segment, id: BroadcastId) {
        self.open_relay(segment, id, None);
    }

    /// Records a broadcast that arrived outside the relay tree, either over a stream or in response to a
    /// request.
    ///
    /// If no relay message for the broadcast follows soon, the tree has missed this part of the ring. This
    /// node then relays the broadcast itself. The wait is randomized, so that members in the same situation
    /// do not all start relaying at once.
    pub fn adopt<R: Rng + ?Sized>(&mut self, id: BroadcastId, now: Instant, rng: &mut R) {
        if self.adopted.len() < MAX_ADOPTED {
            let jitter_factor = 1.0 + rng.random::<f64>();
            let deadline = now + self.ack_timeout.mul_f64(jitter_factor);
            self.adopted.set(id, deadline);
        }
    }

    /// Starts tracking the acks for a broadcast, and queues it for relaying to `segment`.
    fn open_relay(&mut self, segment: Segment, id: BroadcastId, ticket: Option<T>) {
        // The entry already exists if this node began relaying on its own initiative and a relay message
        // arrived afterwards.
        let relay = OpenRelay { ticket, parts: Vec::new(), retries: 0 };
        self.open.entry(id.clone()).or_insert(relay);
        self.queued.entry(segment).or_default().push(id);
    }

    /// Schedules an announcement that this node has the broadcast `id`. The announcement is delayed briefly,
    /// so that most members receive the broadcast first. The delay also lets several announcements share a
    /// packet.
    #[doc(alias = "announce")]
    pub fn tell(&mut self, id: BroadcastId, now: Instant) {
        self.unannounced.push(id);

        let is_batch_full = self.unannounced.len() > MAX_ANNOUNCE_BATCH;
        let deadline = if is_batch_full { now } else { now + self.ack_timeout / 2 };
        if self.announce_at.is_none_or(|scheduled| deadline < scheduled) {
            self.announce_at = Some(deadline);
        }
    }

    /// Queues an ack for the relay message `seq`, to be sent by the next [`Self::send`]. `sender` is the
    /// address and instance ID of the node that sent the relay message. Sequence number 0 is never
    /// acknowledged.
    pub fn acknowledge(&mut self, seq: u32, sender: (SocketAddr, u64)) {
        if seq != NO_ACK_SEQ {
            self.outbox.for_destination(sender).acks.push(seq);
        }
    }

    /// Returns `true` if the relay with this sequence number is waiting for an ack.
    pub fn expects(&self, seq: u32) -> bool {
        self.expected.contains_key(&seq)
    }

    /// Handles the ack for a relay message. If the ack completes one of this node's own broadcasts, returns
    /// the ticket that was passed to `begin`. A broadcast is complete when no more acks are outstanding for
    /// it.
    pub fn acknowledged(&mut self, seq: u32) -> Option<T> {
        let id = self.expected.remove(&seq)?;
        let relay = self.open.get_mut(&id)?;
        relay.parts.retain(|part| part.seq != seq);
        if relay.parts.is_empty() { self.close(&id) } else { None }
    }

    /// Stops relaying the given broadcasts, because newer broadcasts have replaced them.
    pub fn replace(&mut self, ids: &[BroadcastId], mut on_outcome: impl FnMut(T, BroadcastOutcome)) {
        self.unannounced.retain(|id| !ids.contains(id));
        for id in ids {
            self.close_and_report(id, BroadcastOutcome::Replaced, &mut on_outcome);
        }
    }

    /// Stops relaying a broadcast. Returns its ticket if it is one of this node's own broadcasts.
    fn close(&mut self, id: &BroadcastId) -> Option<T> {
        let relay = self.open.remove(id)?;
        if relay.ticket.is_some() {
            self.own_broadcasts -= 1;
        }
        for part in &relay.parts {
            self.expected.remove(&part.seq);
        }
        self.retry_timers.cancel(id);
        relay.ticket
    }

    fn close_and_report(
        &mut self,
        id: &BroadcastId,
        outcome: BroadcastOutcome,
        on_outcome: &mut impl FnMut(T, BroadcastOutcome),
    ) {
        if let Some(ticket) = self.close(id) {
            on_outcome(ticket, outcome);
        }
    }

    /// Handles a request from `requester` for the broadcasts `ids`. If this node still has a requested
    /// broadcast, it queues the broadcast for `requester`.
    ///
    /// Each call to [`Self::send`] responds to a member's requests with at most one packet of `max_body_size`
    /// bytes. This limit guards against amplification attacks, in which the source address of a request is
    /// forged.
    pub fn answer<R: ?Sized>(
        &mut self,
        requester: &Member,
        ids: Vec<BroadcastId>,
        max_body_size: usize,
        context: &Surroundings<'_, R>,
    ) {
        // The response is a relay message whose segment contains no other member, so it spreads no further.
        let only_requester = Segment::only(place(&requester.id));
        let outgoing = self.outbox.for_member(requester);
        for id in ids {
            let Some(broadcast) = context.recent.get(&id) else { continue };
            outgoing.answered_bytes += max_relay_size(broadcast);
            if outgoing.answered_bytes >= max_body_size {
                return;
            }
            outgoing.relays.push(PendingRelay { seq: NO_ACK_SEQ, segment: only_requester, id });
        }
    }

    /// Returns the earliest time at which this node must retry a relay, request a missing broadcast or send
    /// an announcement.
    pub fn next_due(&self) -> Option<Instant> {
        let timers = [
            self.retry_timers.next_due(),
            self.missing.next_due(),
            self.adopted.next_due(),
            self.announce_at,
        ];
        timers.into_iter().flatten().min()
    }

    /// Sends all relay messages, acks, announcements and requests that are queued or due. Call this at the
    /// end of each event loop iteration.
    ///
    /// - `send_packet` is called with the destination address, destination instance ID and body of each
    ///   packet. A body has at most `max_body_size` bytes.
    /// - `is_received` must return `true` for broadcasts that have arrived.
    /// - `on_outcome` is called with the ticket of each of this node's own broadcasts that needs no more
    ///   relays.
    pub fn send<R: Rng + ?Sized>(
        &mut self,
        max_body_size: usize,
        context: &mut Surroundings<'_, R>,
        is_received: impl Fn(&BroadcastId) -> bool,
        mut on_outcome: impl FnMut(T, BroadcastOutcome),
        mut send_packet: impl FnMut(SocketAddr, u64, &[u8]),
    ) {
        let is_timer_due = self.next_due().is_some_and(|deadline| deadline <= context.now);
        if !is_timer_due && self.queued.is_empty() && self.outbox.is_empty() {
            // Return before updating the ring, because the view changes on every iteration while a cluster
            // forms.
            return;
        }
        self.ring.follow(context.view);

        // These steps put their messages into the outbox, which is sent below. `relay_adopted` adds to
        // `queued`, so it must precede `relay_queued`.
        self.retry_unacknowledged(context, &mut on_outcome);
        self.relay_adopted(context);
        self.relay_queued(context, &mut on_outcome);
        self.announce(context);
        self.request_missing(context, is_received);

        if !self.outbox.is_empty() {
            self.outbox.send(
                &context.view.local().id,
                max_body_size,
                |id| context.recent.get(id),
                |(addr, instance), body| send_packet(addr, instance, body),
            );
        }
    }

    /// Retries the relays that were not acknowledged in time. Gives up on a broadcast that is no longer
    /// retained, or has used up its retries.
    fn retry_unacknowledged<R: ?Sized>(
        &mut self,
        context: &Surroundings<'_, R>,
        on_outcome: &mut impl FnMut(T, BroadcastOutcome),
    ) {
        while let Some(id) = self.retry_timers.pop_due(context.now) {
            let Some(relay) = self.open.get_mut(&id) else { continue };
            relay.retries += 1;
            let retry = relay.retries;

            let is_retained = context.recent.get(&id).is_some();
            if !is_retained {
                self.close_and_report(&id, BroadcastOutcome::Pruned, on_outcome);
                continue;
            }
            // The broadcast counts as sent even without all acks, because announcements repair the rest.
            if retry > MAX_RETRIES {
                self.close_and_report(&id, BroadcastOutcome::Sent, on_outcome);
                continue;
            }

            for part in &mut relay.parts {
                let Some(receiver) = part.retry_receiver(retry, context.view, &self.ring) else { continue };
                part.to = receiver.id.clone();
                let message = PendingRelay { seq: part.seq, segment: part.segment, id: id.clone() };
                self.outbox.for_member(receiver).relays.push(message);
            }

            let backoff = Backoff::new(self.ack_timeout, Duration::MAX);
            let delay = backoff.delay_after(retry / RETRIES_PER_DOUBLING);
            self.retry_timers.set(id, context.now + delay);
        }
    }

    /// Handles the expired deadlines of broadcasts that arrived outside the relay tree. If no relay message
    /// has arrived for such a broadcast, this node relays it to all peers.
    fn relay_adopted<R: ?Sized>(&mut self, context: &Surroundings<'_, R>) {
        while let Some(id) = self.adopted.pop_due(context.now) {
            let is_retained = context.recent.get(&id).is_some();
            // A relay message would have made this node responsible for a segment.
            if !is_retained || context.recent.has_segment(&id) {
                continue;
            }

            let is_within_rate_limit = self.rate_limit.take(context.now);
            if is_within_rate_limit {
                let all_peers = Segment::all_but(self.ring.own());
                self.open_relay(all_peers, id, None);
            }
        }
    }

    /// Relays the newly queued broadcasts, and starts their retry timers. A broadcast without receivers is
    /// complete immediately.
    fn relay_queued<R: Rng + ?Sized>(
        &mut self,
        context: &mut Surroundings<'_, R>,
        on_outcome: &mut impl FnMut(T, BroadcastOutcome),
    ) {
        for (segment, ids) in std::mem::take(&mut self.queued) {
            let ack_timeout = self.relay_to_segment(segment, &ids, context);
            for id in ids {
                let has_no_receivers = self.open.get(&id).is_some_and(|relay| relay.parts.is_empty());
                if has_no_receivers {
                    self.close_and_report(&id, BroadcastOutcome::Sent, on_outcome);
                } else {
                    self.retry_timers.set(id, context.now + ack_timeout);
                }
            }
        }
    }

    /// Splits `segment` into parts, and queues the broadcasts `ids` for one member in each part. Returns how
    /// long to wait for the acks of those members: at least twice the round-trip time of the slowest.
    fn relay_to_segment<R: Rng + ?Sized>(
        &mut self,
        segment: Segment,
        ids: &[BroadcastId],
        context: &mut Surroundings<'_, R>,
    ) -> Duration {
        let mut ack_timeout = self.ack_timeout;
        for part in self.ring.split(segment) {
            let Some(receiver) = self.ring.delegate(part, context.rng, context.rtt) else { continue };
            let rtt = (context.rtt)(&receiver.id).unwrap_or_default();
            ack_timeout = ack_timeout.max(2 * rtt);

            for id in ids {
                // A newer broadcast may have replaced this one since it was queued.
                let Some(relay) = self.open.get_mut(id) else { continue };
                let seq = context.rng.random_range(NO_ACK_SEQ + 1..=u32::MAX);
                relay.parts.push(Part { seq, segment: part, to: receiver.id.clone() });
                self.expected.insert(seq, id.clone());

                let message = PendingRelay { seq, segment: part, id: id.clone() };
                self.outbox.for_member(receiver).relays.push(message);
            }
        }
        ack_timeout
    }

    /// Announces recent broadcasts to random members. Members that were recently declared dead can be chosen
    /// too. After a partition, such members may know other members that this node does not know.
    fn announce<R: Rng + ?Sized>(&mut self, context: &mut Surroundings<'_, R>) {
        if self.announce_at.is_none_or(|deadline| deadline > context.now) {
            return;
        }
        self.announce_at = None;
        let ids = std::mem::take(&mut self.unannounced);

        let targets = super::sample(context.view, context.config, ANNOUNCE_FANOUT, context.now, context.rng);
        for member in targets {
            self.outbox.for_member(&member).announcements.extend(ids.iter().cloned());
        }
    }

    /// Requests the broadcasts that were announced to this node but have not arrived in time.
    fn request_missing<R: ?Sized>(
        &mut self,
        context: &Surroundings<'_, R>,
        is_received: impl Fn(&BroadcastId) -> bool,
    ) {
        self.missing.request(context.now, is_received, |announcer, id| {
            if let Some(member) = context.view.get(announcer.name())
                && member.id == *announcer
            {
                self.outbox.for_member(member).requests.push(id);
            }
        });
    }
}

/// Returns an upper bound on the packet space that a relay message with `broadcast` needs, in bytes.
fn max_relay_size(broadcast: &UserBroadcast) -> usize {
    let names_len = broadcast.kind.len() + broadcast.origin.name().len();
    PART_OVERHEAD + RELAY_OVERHEAD + BROADCAST_OVERHEAD + names_len + broadcast.bytes.len()
}

#[cfg(test)]
mod tests;
