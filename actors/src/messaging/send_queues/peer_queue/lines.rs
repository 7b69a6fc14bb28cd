//! The messages that a link holds back, in one *line* for each handler. [`order`](super::order) decides when they go.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{SortedMap, SortedSet};
use memberlist_protocol::link::Lane;
use memberlist_protocol::wire::handler_name::HandlerName;

use super::actors::{Actor, ActorSet};
use crate::messaging::send_queues::message::{EndedMessage, Place};
use crate::messaging::send_queues::{Order, OutboundMessage};
use crate::runtime::now;

/// A handler that needs this long to end a pause is so slow that its window starts again.
const SLOW_PAUSE: Duration = Duration::from_millis(100);

/// A number of messages, and their size.
#[derive(Clone, Copy, Default)]
pub(super) struct Amount {
    pub(super) count: usize,
    pub(super) bytes: usize,
}

impl Amount {
    fn add(&mut self, message: &OutboundMessage) {
        self.count += 1;
        self.bytes += message.bytes.len();
    }

    pub(super) fn subtract(&mut self, message: &OutboundMessage) {
        self.count -= 1;
        self.bytes -= message.bytes.len();
    }
}

#[derive(Default)]
pub(super) struct Lines {
    pub(super) by_handler: SortedMap<HandlerName<'static>, Line>,
    /// The actors whose new messages must be held, because earlier ones are held or use the bulk connection.
    pub(super) busy: ActorSet,
    /// The held messages, excluding the overflow.
    pub(super) held: Amount,
    pub(super) overflow: Amount,
    /// The number of messages that each handler has acknowledged while it had a line, which widens its window.
    pub(super) acknowledged: SortedMap<WindowKey, usize>,
    /// Whether a line waits for the acknowledgements of other handlers.
    pub(super) awaits_acknowledgement: bool,
    /// Whether something has changed that may let a held message go.
    pub(super) must_release: bool,
    /// The number of acknowledgements and answers since the first one that a line may wait for.
    pub(super) news: usize,
}

/// A handler's number and the address of its KIND, because each message of a flood would otherwise compare text.
type WindowKey = (u64, usize);

pub(super) fn window_key(handler: HandlerName<'static>) -> WindowKey {
    (handler.number, handler.kind.as_ptr().addr())
}

pub(super) struct Line {
    pub(super) held: VecDeque<(Lane, OutboundMessage)>,
    /// `Actor` or `Handler`.
    pub(super) order: Order,
    pub(super) actor: Actor,
    /// The held messages that overflow.
    pub(super) overflow: Amount,
    /// The number of messages that [block the main connection](OutboundMessage::blocks_main).
    pub(super) on_bulk: usize,
    /// The position of the latest large message.
    pub(super) last_large: u64,
    /// The time at which the line first waited for the peer's startup.
    pub(super) unserved_since: Option<Instant>,
}

impl Line {
    pub(super) fn set_actor(&mut self, actor: Actor) {
        self.actor = actor;
        if actor == Actor::NotYet {
            self.unserved_since.get_or_insert_with(now);
        }
    }

    /// Returns the number of messages in the lanes, given all messages in the handler's share.
    pub(super) fn in_flight(&self, share: usize) -> usize {
        share + self.overflow.count - self.held.len()
    }
}

impl Lines {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.by_handler.is_empty()
    }

    pub(super) fn holds_any(&self) -> bool {
        self.held.count + self.overflow.count > 0
    }

    pub(super) fn overflow_bytes(&self, handler: HandlerName<'static>) -> Option<usize> {
        let Amount { count, bytes } = self.by_handler.get(&handler)?.overflow;
        (count > 0).then_some(bytes)
    }

    /// Returns the handlers that have waited for the peer's startup for at least `timeout`.
    pub(super) fn unserved_for(&self, timeout: Duration, now: Instant) -> SortedSet<HandlerName<'static>> {
        let is_overdue = |line: &Line| line.unserved_since.is_some_and(|since| since + timeout <= now);
        let lines =
            self.by_handler.iter().filter(|(_, line)| line.actor == Actor::NotYet && is_overdue(line));
        lines.map(|(handler, _)| *handler).collect()
    }

    pub(super) fn note_resume(&mut self, handler: HandlerName<'_>, pause: Duration) {
        self.must_release = true;
        if pause >= SLOW_PAUSE
            && let Some(handler) = self.by_handler.keys().find(|name| **name == handler)
        {
            self.acknowledged.remove(&window_key(*handler));
        }
    }

    #[inline(never)]
    pub(super) fn note_end(&mut self, message: &EndedMessage) {
        let line = self.by_handler.get_mut(&message.handler);
        self.news += usize::from(line.is_some() || self.awaits_acknowledgement || self.news > 0);
        let Some(line) = line else { return };
        line.on_bulk -= usize::from(message.blocks_main);
        *self.acknowledged.entry(window_key(message.handler)).or_default() +=
            usize::from(message.outcome.is_ok());
    }

    /// Assigns the held messages above `max_len` bytes to the bulk lane.
    pub(super) fn move_to_bulk(&mut self, max_len: usize) {
        for line in self.by_handler.values_mut() {
            for (lane, message) in line.held.iter_mut().filter(|(_, message)| message.bytes.len() > max_len) {
                *lane = Lane::Bulk;
                line.last_large = line.last_large.max(message.position);
                self.must_release = true;
            }
        }
    }

    /// Counts a message as held, and returns the line into which the caller must put it.
    pub(super) fn hold(&mut self, lane: Lane, message: &mut OutboundMessage) -> &mut Line {
        let handler = message.kind.handler();
        let line = self.by_handler.entry(handler).or_insert_with(|| Line {
            held: VecDeque::new(),
            order: if message.order.spans_handlers() { Order::Actor } else { Order::Handler },
            actor: Actor::Unknown,
            overflow: Amount::default(),
            on_bulk: 0,
            last_large: 0,
            unserved_since: None,
        });

        if message.place == Place::Overflow {
            line.overflow.add(message);
            self.overflow.add(message);
        } else {
            self.held.add(message);
        }
        if is_large(lane, message) {
            line.last_large = line.last_large.max(message.position);
        }
        line.on_bulk -= usize::from(std::mem::take(&mut message.blocks_main));
        line
    }
}

/// Returns whether a message uses the bulk connection, and must keep its order with those of the main connection.
#[inline]
pub(super) fn is_large(lane: Lane, message: &OutboundMessage) -> bool {
    lane == Lane::Bulk && message.order != Order::Connection
}
