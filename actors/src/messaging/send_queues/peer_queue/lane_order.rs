//! Keeps a handler's messages in order when some of them are large, and therefore use the bulk lane.
//!
//! ```text
//!   small small │ large │ small small small │ large large
//!    in flight  │       each series is held until the one before it has ended
//! ```
//!
//! Consecutive messages on one lane are a *series*. Small messages do not follow a large one onto the bulk lane,
//! because that lane costs six times as much processor time for them.

use std::collections::VecDeque;

use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::link::Lane;
use memberlist_protocol::wire::handler_name::HandlerName;

use crate::messaging::send_queues::message::OutboundMessage;

struct Series {
    /// `None` for the messages that were queued before the first large one-way message, which may use any lane.
    lane: Option<Lane>,
    /// The [position](OutboundMessage::position) from which the handler's messages belong to this series.
    first_position: u64,
    /// The number of its messages that are still in the queue.
    count: usize,
}

/// The series of each handler that has a large one-way message in the queue. The messages of all other handlers need no
/// record.
#[derive(Default)]
pub(super) struct LaneOrder {
    by_handler: SortedMap<HandlerName<'static>, VecDeque<Series>>,
}

impl LaneOrder {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.by_handler.is_empty()
    }

    /// Starts to keep the order of a handler that has `count` messages in the queue, unless it is kept already.
    pub(super) fn begin(&mut self, handler: HandlerName<'static>, count: usize) {
        let earlier_messages = (count > 0).then_some(Series { lane: None, first_position: 0, count });
        self.by_handler.entry(handler).or_insert_with(|| VecDeque::from_iter(earlier_messages));
    }

    /// Records a message that enters the queue. Returns whether it must be held.
    pub(super) fn add(&mut self, lane: Lane, message: &OutboundMessage) -> bool {
        let Some(all_series) = self.by_handler.get_mut(&message.kind.handler()) else { return false };
        let first_position = message.position;
        match all_series.back_mut() {
            Some(last) if last.lane == Some(lane) => last.count += 1,
            _ => all_series.push_back(Series { lane: Some(lane), first_position, count: 1 }),
        }
        all_series.len() > 1
    }

    /// Returns whether a queued message waits for an earlier series.
    pub(super) fn holds(&self, message: &OutboundMessage) -> bool {
        let Some(all_series) = self.by_handler.get(&message.kind.handler()) else { return false };
        all_series.get(1).is_some_and(|second| message.position >= second.first_position)
    }

    /// Records that a message has left the queue. Returns whether the handler's next series may now be sent.
    pub(super) fn remove(&mut self, handler: HandlerName<'static>, position: u64) -> bool {
        let Some(all_series) = self.by_handler.get_mut(&handler) else { return false };
        let begun_count = all_series.partition_point(|series| series.first_position <= position);
        all_series[begun_count - 1].count -= 1;

        let finished_count = all_series.iter().take_while(|series| series.count == 0).count();
        all_series.drain(..finished_count);
        let has_advanced = finished_count > 0 && !all_series.is_empty();

        let needs_record =
            all_series.len() > 1 || all_series.iter().any(|series| series.lane == Some(Lane::Bulk));
        if !needs_record {
            self.by_handler.remove(&handler);
        }
        has_advanced
    }
}
