//! Keeps the order of each actor's messages, without letting one actor delay another.
//!
//! A message that cannot be sent yet is *held* in the [line](super::lines) of its handler. It is held while its handler is paused or
//! not served yet, while it overflows, and while too many messages for its handler are in flight. One rule keeps the
//! order:
//!
//! **A message is held while an earlier one for the same actor is held, or travels on the other connection.**
//!
//! ```text
//!   line of Save    1 (large)   4 (large) ──┐              ┌──► main connection
//!   line of Erase   2   3   5             ──┼── release ───┤
//!   line of Report  6                     ──┘  by position └──► bulk connection
//! ```
//!
//! Small messages follow a large one onto the bulk connection only if another large one comes after them. Each change
//! of connection costs a round trip, but the bulk connection costs six times as much processor time for them.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::link::{Carrier, Lane};
use memberlist_protocol::wire::handler_name::HandlerName;

use super::LinkState;
use super::actors::{Actor, ActorSet};
use super::lines::{Line, Lines, is_large, window_key};
use crate::messaging::send_queues::message::Place;
use crate::messaging::send_queues::{MessageKind, Order, OutboundMessage};

/// The number of one-way messages for one handler that may be in flight at first. Every second acknowledged message
/// adds one. A pause stops only the unsent messages, so a burst would otherwise put a whole queue into a slow handler.
const FIRST_WINDOW: usize = 64;

/// The earlier messages, against which a release checks each held message.
#[derive(Default)]
struct Earlier {
    held: ActorSet,
    on_main: ActorSet,
    on_bulk: ActorSet,
    /// For each actor with a large message in its lines, the position of the latest.
    last_large: SortedMap<Actor, u64>,
}

impl LinkState {
    /// Adds an admitted message to its lane, or to its line if it must wait. Returns whether it is held.
    #[inline(always)]
    pub(super) fn enqueue(&mut self, lane: Lane, mut message: OutboundMessage) -> bool {
        self.take_position(&mut message);
        let earlier_count = self.add_to_share(&message) - 1;

        let is_free = self.is_in_window(&message, earlier_count) && !is_large(lane, &message);
        if is_free && self.lines.is_empty() && self.pauses.is_empty() && !self.actors.is_starting {
            self.push(lane, message);
            return false;
        }
        self.enqueue_in_order(lane, message, is_free)
    }

    #[inline(always)]
    pub(super) fn take_position(&mut self, message: &mut OutboundMessage) {
        self.last_position += 1;
        message.position = self.last_position;
    }

    /// `is_free` tells whether only a line, a pause or the peer's startup could hold the message.
    #[inline(never)]
    pub(super) fn enqueue_in_order(
        &mut self,
        lane: Lane,
        mut message: OutboundMessage,
        is_free: bool,
    ) -> bool {
        let handler = message.kind.handler();
        let actor = self.actors.of(handler, message.order);
        let must_wait = self.lines.by_handler.contains_key(&handler)
            || self.lines.busy.may_contain(actor)
            || self.actors.may_be_unserved(actor)
            || self.is_paused(handler);
        if is_free && !must_wait {
            self.push(lane, message);
            return false;
        }

        // A release visits every line, so leave it to the event that a small message waits for, if there is one.
        let overflows = message.place == Place::Overflow;
        self.lines.must_release |= lane == Lane::Bulk || self.queue.is_empty(Carrier::Main) && overflows;
        self.lines.awaits_acknowledgement |= overflows;
        self.lines.busy.insert(actor);

        let line = self.lines.hold(lane, &mut message);
        line.set_actor(actor);
        line.held.push_back((lane, message));
        true
    }

    /// Returns the number of messages in the share.
    #[inline(always)]
    fn add_to_share(&mut self, message: &OutboundMessage) -> usize {
        self.unsent_requests += usize::from(message.report.is_unsent_request());
        self.shares.add(message.kind.handler(), message.bytes.len(), message.when_full)
    }

    #[inline(always)]
    fn push(&mut self, lane: Lane, message: OutboundMessage) {
        // This cannot fail, because the lanes are unlimited, and only `admit` enforces limits.
        let len = message.bytes.len();
        let _ = self.queue.push(lane, message, len);
    }

    /// Returns whether the handler's window has room for `message`.
    #[inline(always)]
    fn is_in_window(&self, message: &OutboundMessage, in_flight: usize) -> bool {
        let MessageKind::Tell(handler) = message.kind else { return true };
        let acknowledged = || self.lines.acknowledged.get(&window_key(handler)).copied().unwrap_or(0);
        // Without the peer's answers, other types would pass the held messages.
        in_flight < FIRST_WINDOW
            || !(message.order.spans_handlers() && self.actors.can_ask)
            || in_flight < FIRST_WINDOW + acknowledged() / 2
    }

    /// Returns whether to release now. That visits every line, so with many lines it waits for half of the
    /// acknowledgements and answers that are on their way, which takes at most a round trip.
    #[inline]
    pub(super) fn is_release_due(&self) -> bool {
        let Lines { must_release, news, ref by_handler, .. } = self.lines;
        let expected = || self.queue.in_flight(Lane::Ordered, u64::MAX) + self.actors.written;
        must_release || news > 0 && news >= expected().min(by_handler.len() / 4)
    }

    /// Takes the unsent messages back into their lines, because one of them must wait after all.
    pub(super) fn hold_unsent(&mut self) {
        let mut unsent = Vec::new();
        self.queue.take_back(|_, _| true, |lane, message| unsent.push((lane, message)));
        unsent.sort_unstable_by_key(|(_, message)| Reverse(message.position));
        for (lane, mut message) in unsent {
            self.lines.hold(lane, &mut message).held.push_front((lane, message));
        }
        self.lines.must_release = true;
    }

    /// Removes the held messages that are selected by their handler and by themselves.
    pub(super) fn take_held(
        &mut self,
        selects_handler: impl Fn(HandlerName<'static>) -> bool,
        selects: impl Fn(Lane, &OutboundMessage) -> bool,
    ) -> std::vec::IntoIter<(Lane, OutboundMessage)> {
        let mut taken = Vec::new();
        for (_, line) in self.lines.by_handler.iter_mut().filter(|(handler, _)| selects_handler(**handler)) {
            if line.held.iter().any(|(lane, message)| selects(*lane, message)) {
                let mut held = Vec::from(std::mem::take(&mut line.held));
                taken.extend(held.extract_if(.., |(lane, message)| selects(*lane, message)));
                line.held = held.into();
            }
        }
        for (_, message) in &mut taken {
            self.stop_holding(message);
        }
        taken.into_iter()
    }

    /// Updates the counts for a message that has been taken from its line.
    fn stop_holding(&mut self, message: &mut OutboundMessage) {
        if message.place != Place::Overflow {
            return self.lines.held.subtract(message);
        }
        if let Some(line) = self.lines.by_handler.get_mut(&message.kind.handler()) {
            line.overflow.subtract(message);
        }
        self.lines.overflow.subtract(message);
        message.place = Place::MovedUp;
        self.add_to_share(message);
    }

    /// Moves every held message that need not wait any longer into its lane, in the order of sending.
    pub(super) fn release(&mut self) {
        self.lines.must_release = false;
        self.lines.news = 0;
        self.lines.awaits_acknowledgement = false;
        let mut earlier = self.survey_lines();

        let first_position = |line: &Line| line.held.front().map(|(_, message)| message.position);
        let lines = self.lines.by_handler.iter();
        let mut heads: BinaryHeap<_> =
            lines.filter_map(|(handler, line)| Some(Reverse((first_position(line)?, *handler)))).collect();
        while let Some(Reverse((_, handler))) = heads.pop() {
            let lane = self.lane_for_first(handler, &earlier);
            let Some(line) = self.lines.by_handler.get_mut(&handler) else { continue };
            let Some(lane) = lane else {
                earlier.held.insert(line.actor);
                continue;
            };
            let Some((own_lane, mut message)) = line.held.pop_front() else { continue };
            heads.extend(first_position(line).map(|position| Reverse((position, handler))));

            message.blocks_main = lane != own_lane || is_large(lane, &message);
            if message.blocks_main {
                line.on_bulk += 1;
                earlier.on_bulk.insert(line.actor);
            } else {
                earlier.on_main.insert(line.actor);
            }
            self.stop_holding(&mut message);
            self.push(lane, message);
        }

        self.lines.by_handler.retain(|_, line| !line.held.is_empty() || line.on_bulk > 0);
        self.lines.busy = earlier.held;
        for line in self.lines.by_handler.values().filter(|line| line.on_bulk > 0) {
            self.lines.busy.insert(line.actor);
        }
    }

    /// Brings the actors of the lines up to date, and finds the connections that their messages use.
    fn survey_lines(&mut self) -> Earlier {
        let mut earlier = Earlier::default();
        for (handler, line) in self.lines.by_handler.iter_mut() {
            line.set_actor(self.actors.of(*handler, line.order));
            if line.on_bulk > 0 {
                earlier.on_bulk.insert(line.actor);
            }
            if line.held.front().is_some_and(|(_, first)| first.position <= line.last_large) {
                let last_large = earlier.last_large.entry(line.actor).or_default();
                *last_large = line.last_large.max(*last_large);
            }
        }

        // Only large messages wait for the main connection.
        if !earlier.last_large.is_empty() {
            for (handler, share) in self.shares.counts() {
                match self.lines.by_handler.get(&handler) {
                    Some(line) if line.in_flight(share) > line.on_bulk => earlier.on_main.insert(line.actor),
                    None if share > 0 => earlier.on_main.insert(self.actors.of(handler, Order::Actor)),
                    _ => {}
                }
            }
        }
        earlier
    }

    /// Returns the lane for the first message in the line of `handler`, or `None` if that message must wait.
    fn lane_for_first(&mut self, handler: HandlerName<'static>, earlier: &Earlier) -> Option<Lane> {
        let share = self.shares.count(handler);
        let line = self.lines.by_handler.get(&handler)?;
        let (lane, message) = line.held.front()?;

        // The types that have waited for the startup together may turn out to have the same actor.
        let follows_unserved = line.unserved_since.is_some() && earlier.held.has_unserved();
        if earlier.held.may_contain(line.actor)
            || follows_unserved
            || self.actors.may_be_unserved(line.actor)
            || self.is_paused(handler)
            || !self.is_in_window(message, line.in_flight(share))
        {
            return None;
        }

        let follows_large = *lane != Lane::Bulk && earlier.on_bulk.may_contain(line.actor);
        if follows_large && earlier.last_large.get(&line.actor).is_none_or(|last| *last < message.position) {
            return None;
        }
        let lane = if follows_large { Lane::Bulk } else { *lane };

        let waits_for_main =
            (follows_large || is_large(lane, message)) && earlier.on_main.may_contain(line.actor);
        let waits_for_room =
            message.place == Place::Overflow && !self.has_room_for_overflow(message, line.in_flight(share));
        if waits_for_main || waits_for_room {
            self.lines.awaits_acknowledgement = true;
            return None;
        }
        Some(lane)
    }
}
