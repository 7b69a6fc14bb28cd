//! Relays: broadcasts that travel in hops. A node that has a broadcast cuts its [segment of the
//! ring](super::ring) into parts, and sends the payload to one member in each part, which relays it
//! to the rest of that part (eager push). So each member gets it once, after as many hops as the
//! number of members has digits when the number of parts is the base.
//!
//! Each relay is acknowledged, or sent again, from the second time on to another member of its
//! part. What is still missed is found by ids: a node that gets a broadcast soon announces it to a
//! few random members (lazy push), and then to many others in packets that are sent anyway. A
//! member that lacks an announced broadcast requests it. If no relay of it comes even then, the
//! relays have missed this part of the ring, and the member relays the broadcast itself.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::{Rng, RngExt};

use super::missing::MissingBroadcasts;
use super::outbox::Outbox;
use super::queue::BroadcastOutcome;
use super::ring::{Ring, Segment, place};
use super::stream_fallback::StreamFallback;
use crate::config::Config;
use crate::membership::{Member, NodeId, View};
use crate::util::rate_limit::TokenBucket;
use crate::util::timer_queue::TimerQueue;
use crate::wire::message::UserBroadcast;
use crate::wire::native::RELAY_OVERHEAD;
use crate::wire::packet::packing::PART_OVERHEAD;
use crate::wire::relay::BroadcastId;

/// Most broadcasts that a node relays in a second. Others go by gossip, which spreads them over time.
pub const MAX_PER_SECOND: usize = 2000;

/// Random members to which a received broadcast is announced soon.
const TOLD: usize = 2;

/// Most broadcasts that wait to be announced. One more, and all are announced at once.
const MAX_NEWS: usize = 64;

/// Most broadcasts that wait for a relay at once. Beyond it, this node does not relay them itself.
const MAX_ADOPTED: usize = 1024;

/// Times that a relay is sent again without an acknowledgement.
const MAX_REPEATS: u32 = 5;

/// The state of a node that relays need.
pub struct Surroundings<'a, R: ?Sized> {
    /// The members.
    pub view: &'a View,
    /// The settings.
    pub config: &'a Config,
    /// The broadcasts that are kept.
    pub recent: &'a StreamFallback<UserBroadcast>,
    /// The current time.
    pub now: Instant,
    /// A random generator.
    pub rng: &'a mut R,
    /// The last round-trip time of a member.
    pub rtt: &'a dyn Fn(&NodeId) -> Option<Duration>,
}

/// The broadcasts that a node relays, and those that it lacks. `T` is the owner's ticket for a
/// broadcast of its own.
#[derive(Debug)]
pub struct Relays<T> {
    /// The time that an acknowledgement has, unless the path is known to be slower.
    patience: Duration,
    ring: Ring,
    open: BTreeMap<BroadcastId, OpenRelay<T>>,
    /// The number of own broadcasts among `open`.
    own: usize,
    /// The broadcasts by the numbers of their relays.
    expected: BTreeMap<u32, BroadcastId>,
    repeats: TimerQueue<BroadcastId>,
    /// The broadcasts to be relayed at the end of this turn. Those for the same segment go to the
    /// same members, and share packets.
    fresh: BTreeMap<Segment, Vec<BroadcastId>>,
    /// The broadcasts that came without a relay, until a relay has had the time to come as well.
    adopted: TimerQueue<BroadcastId>,
    /// The broadcasts that were not announced yet, and when they are to be.
    news: Vec<BroadcastId>,
    news_due: Option<Instant>,
    /// The broadcasts that this node lacks.
    pub missing: MissingBroadcasts,
    outbox: Outbox,
    pace: TokenBucket,
}

#[derive(Debug)]
struct OpenRelay<T> {
    ticket: Option<T>,
    parts: Vec<Part>,
    repeated: u32,
}

/// A part of a segment, and the member that relays the broadcast within it.
#[derive(Debug)]
struct Part {
    seq: u32,
    segment: Segment,
    to: NodeId,
}

impl<T> Relays<T> {
    /// Nothing to relay so far.
    pub fn new(config: &Config) -> Self {
        let patience = config.gossip_interval / 2;
        Self {
            patience,
            ring: Ring::default(),
            open: BTreeMap::new(),
            own: 0,
            expected: BTreeMap::new(),
            repeats: TimerQueue::default(),
            fresh: BTreeMap::new(),
            adopted: TimerQueue::default(),
            news: Vec::new(),
            news_due: None,
            missing: MissingBroadcasts::new(patience),
            outbox: Outbox::default(),
            pace: TokenBucket::new(MAX_PER_SECOND),
        }
    }

    /// Keeps the ring of a large cluster up to date, so that a broadcast does not wait for that at each hop.
    pub fn keep_ready(&mut self, view: &View, config: &Config) {
        if view.members().is_large() {
            self.ring.follow(view, config.wire);
        }
    }

    /// Whether own broadcasts are relayed: all members take relays, and gossip and probes, which
    /// find what relays miss, are on.
    pub fn are_on(&mut self, view: &View, config: &Config) -> bool {
        let intervals = [config.gossip_interval, config.probe_interval];
        if config.gossip_nodes == 0 || intervals.contains(&Duration::ZERO) {
            return false;
        }
        self.ring.follow(view, config.wire);
        self.ring.is_complete()
    }

    /// Whether one more broadcast may be relayed in this second.
    pub fn has_room(&mut self, now: Instant) -> bool {
        self.pace.take(now)
    }

    /// Starts relaying a broadcast of this node to all other members.
    pub fn begin(&mut self, id: BroadcastId, ticket: T) {
        self.own += 1;
        self.open_relay(Segment::all_but(self.ring.own()), id, Some(ticket));
    }

    /// The number of own broadcasts with relays that are not acknowledged yet.
    pub fn own(&self) -> usize {
        self.own
    }

    /// Whether a segment has members besides the local node, by the last view that [`Self::are_on`]
    /// has seen.
    pub fn has_members(&self, segment: Segment) -> bool {
        self.ring.count(segment) > 0
    }

    /// Relays a broadcast of another node to the members of a segment at the end of this turn.
    pub fn look_after(&mut self, segment: Segment, id: BroadcastId) {
        self.open_relay(segment, id, None);
    }

    /// Notes a broadcast that came without a relay: over a stream, or because this node has
    /// requested it. If no relay comes soon, none reaches this part of the ring, and this node has
    /// to relay it. Others may be in the same situation; a random delay decides which one is first.
    pub fn adopt<R: Rng + ?Sized>(&mut self, id: BroadcastId, now: Instant, rng: &mut R) {
        if self.adopted.len() < MAX_ADOPTED {
            self.adopted.set(id, now + self.patience.mul_f64(1.0 + rng.random::<f64>()));
        }
    }

    fn open_relay(&mut self, segment: Segment, id: BroadcastId, ticket: Option<T>) {
        // It is open already if a relay comes late for a broadcast that this node has adopted.
        let new = OpenRelay { ticket, parts: Vec::new(), repeated: 0 };
        self.open.entry(id.clone()).or_insert(new);
        self.fresh.entry(segment).or_default().push(id);
    }

    /// Announces soon that this node has a broadcast. Most members have it themselves by then, and
    /// several announcements share packets.
    pub fn tell(&mut self, id: BroadcastId, now: Instant) {
        self.news.push(id);
        let due = if self.news.len() > MAX_NEWS { now } else { now + self.patience / 2 };
        self.news_due = Some(self.news_due.map_or(due, |before| before.min(due)));
    }

    /// Acknowledges a relay to its sender, an address and an instance, at the end of this turn.
    pub fn acknowledge(&mut self, seq: u32, sender: (SocketAddr, u64)) {
        if seq != 0 {
            self.outbox.to(sender).acks.push(seq);
        }
    }

    /// Whether an acknowledgement of the relay with that number is expected.
    pub fn expects(&self, seq: u32) -> bool {
        self.expected.contains_key(&seq)
    }

    /// Handles an acknowledgement. Returns the ticket of an own broadcast with the last one for it.
    pub fn acknowledged(&mut self, seq: u32) -> Option<T> {
        let id = self.expected.remove(&seq)?;
        let open = self.open.get_mut(&id)?;
        open.parts.retain(|part| part.seq != seq);
        if open.parts.is_empty() { self.close(&id) } else { None }
    }

    /// Stops relaying broadcasts that newer ones have replaced.
    pub fn replace(&mut self, ids: &[BroadcastId], mut ended: impl FnMut(T, BroadcastOutcome)) {
        self.news.retain(|id| !ids.contains(id));
        for id in ids {
            if let Some(ticket) = self.close(id) {
                ended(ticket, BroadcastOutcome::Replaced);
            }
        }
    }

    fn close(&mut self, id: &BroadcastId) -> Option<T> {
        let open = self.open.remove(id)?;
        self.own -= usize::from(open.ticket.is_some());
        open.parts.iter().for_each(|part| drop(self.expected.remove(&part.seq)));
        self.repeats.cancel(id);
        open.ticket
    }

    /// Answers requests for broadcasts with those that this node has. The answers to one member in
    /// a turn take at most one packet of `size` bytes, because its address can be forged.
    pub fn answer<R: ?Sized>(
        &mut self,
        asker: &Member,
        ids: Vec<BroadcastId>,
        size: usize,
        around: &Surroundings<'_, R>,
    ) {
        let segment = Segment::only(place(&asker.id));
        let outgoing = self.outbox.to((asker.addr, asker.id.run()));
        for id in ids {
            let Some(broadcast) = around.recent.get(&id) else { continue };
            let names = broadcast.kind.len() + broadcast.origin.name().len();
            outgoing.answered += PART_OVERHEAD + RELAY_OVERHEAD + ADDRESS + names + broadcast.bytes.len();
            if outgoing.answered >= size {
                return;
            }
            outgoing.relays.push((0, segment, id));
        }
    }

    /// When a relay is to be sent again, or a broadcast to be requested or announced.
    pub fn next_due(&self) -> Option<Instant> {
        let timers =
            [self.repeats.next_due(), self.missing.next_due(), self.adopted.next_due(), self.news_due];
        timers.into_iter().flatten().min()
    }

    /// Ends a turn: calls `send` with the address, instance and body of each packet to be sent now,
    /// of at most `size` bytes. `is_here` tells which broadcasts have come. `ended` gets the
    /// tickets of broadcasts that need no more relays.
    pub fn send<R: Rng + ?Sized>(
        &mut self,
        size: usize,
        around: &mut Surroundings<'_, R>,
        is_here: impl Fn(&BroadcastId) -> bool,
        mut ended: impl FnMut(T, BroadcastOutcome),
        mut send: impl FnMut(SocketAddr, u64, &[u8]),
    ) {
        let is_due = self.next_due().is_some_and(|at| at <= around.now);
        if !is_due && self.fresh.is_empty() && self.outbox.is_empty() {
            // The ring of a view is built only when it is needed: while a cluster forms, each turn
            // has another view.
            return;
        }
        self.ring.follow(around.view, around.config.wire);
        self.repeat(around, &mut ended);
        self.relay_adopted(around);
        self.relay(around, &mut ended);
        self.announce(around);
        let Self { missing, outbox, .. } = self;
        missing.request(around.now, is_here, |whom, id| {
            if let Some(member) = around.view.get(whom.name()).filter(|member| member.id == *whom) {
                outbox.to((member.addr, whom.run())).lacks.push(id);
            }
        });
        if !outbox.is_empty() {
            let (own, recent) = (&around.view.local().id, around.recent);
            outbox.send(own, size, |id| recent.get(id), |(to, run), body| send(to, run, body));
        }
    }

    /// Relays adopted broadcasts to all others if no relay has come for them since.
    fn relay_adopted<R: ?Sized>(&mut self, around: &Surroundings<'_, R>) {
        while let Some(id) = self.adopted.pop_due(around.now) {
            let is_alone = around.recent.get(&id).is_some() && !around.recent.has_segment(&id);
            if is_alone && self.pace.take(around.now) {
                self.look_after(Segment::all_but(self.ring.own()), id);
            }
        }
    }

    /// Sends the broadcasts of this turn to a member in each part of their segments.
    fn relay<R: Rng + ?Sized>(
        &mut self,
        around: &mut Surroundings<'_, R>,
        ended: &mut impl FnMut(T, BroadcastOutcome),
    ) {
        for (segment, ids) in std::mem::take(&mut self.fresh) {
            let mut patience = self.patience;
            for part in self.ring.split(segment) {
                let Some(to) = self.ring.delegate(part, around.rng, around.rtt).cloned() else { continue };
                patience = patience.max(2 * (around.rtt)(&to.id).unwrap_or_default());
                for id in &ids {
                    let Some(open) = self.open.get_mut(id) else { continue };
                    let seq = around.rng.random_range(1..=u32::MAX);
                    open.parts.push(Part { seq, segment: part, to: to.id.clone() });
                    self.expected.insert(seq, id.clone());
                    self.outbox.to((to.addr, to.id.run())).relays.push((seq, part, id.clone()));
                }
            }
            for id in ids {
                if self.open.get(&id).is_some_and(|open| open.parts.is_empty()) {
                    self.close(&id).into_iter().for_each(|ticket| ended(ticket, BroadcastOutcome::Sent));
                } else {
                    self.repeats.set(id, around.now + patience);
                }
            }
        }
    }

    /// Sends relays again that were not acknowledged in time.
    fn repeat<R: Rng + ?Sized>(
        &mut self,
        around: &mut Surroundings<'_, R>,
        ended: &mut impl FnMut(T, BroadcastOutcome),
    ) {
        while let Some(id) = self.repeats.pop_due(around.now) {
            let Some(open) = self.open.get_mut(&id) else { continue };
            open.repeated += 1;
            let (again, is_kept) = (open.repeated, around.recent.get(&id).is_some());
            if again > MAX_REPEATS || !is_kept {
                let outcome = if is_kept { BroadcastOutcome::Sent } else { BroadcastOutcome::Pruned };
                self.close(&id).into_iter().for_each(|ticket| ended(ticket, outcome));
                continue;
            }
            for part in &mut open.parts {
                let same =
                    around.view.get(part.to.name()).filter(|m| m.id == part.to && m.state.is_present());
                let to = match same.filter(|_| again == 1) {
                    Some(same) => same,
                    None => match self.ring.substitute(part.segment, &part.to) {
                        Some(other) => other,
                        None => continue,
                    },
                };
                part.to = to.id.clone();
                self.outbox.to((to.addr, to.id.run())).relays.push((part.seq, part.segment, id.clone()));
            }
            self.repeats.set(id, around.now + self.patience * (1 << (again / 3)));
        }
    }

    /// Announces recent broadcasts to random members. Members that were declared dead a short while
    /// ago are among them: after a partition they may know members that this node does not.
    fn announce<R: Rng + ?Sized>(&mut self, around: &mut Surroundings<'_, R>) {
        if self.news_due.is_none_or(|due| due > around.now) {
            return;
        }
        let news = std::mem::take(&mut self.news);
        self.news_due = None;
        let is_meant = |member: &Member| around.config.wire.has_version_2(member.versions);
        let told: Vec<Arc<Member>> =
            super::sample(around.view, around.config, TOLD, around.now, around.rng, is_meant);
        for member in told {
            self.outbox.to((member.addr, member.id.run())).has.extend(news.iter().cloned());
        }
    }
}

/// Most bytes of an encoded broadcast apart from its names and its content: kind, instance, number,
/// three lengths.
const ADDRESS: usize = 1 + 8 + 9 + 1 + 1 + 3;

#[cfg(test)]
mod tests;
