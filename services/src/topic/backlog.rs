//! The events of a topic that some local subscribers have not got yet. All subscribers share one copy of each
//! event. This module does no I/O and reads no clock.
//!
//! A *reader* is a subscriber that has events to get. An event is dropped when no reader needs it, or when the backlog
//! is too long. The readers that still needed the event are then *overtaken*.

use std::collections::{BTreeMap, VecDeque};

/// The capacity that an empty backlog keeps, in events.
const IDLE_CAPACITY: usize = 4;

/// A number of events and their size in bytes.
#[derive(Clone, Copy)]
pub(super) struct Amount {
    pub(super) events: u64,
    pub(super) bytes: u64,
}

/// The position of a subscriber in the backlog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Cursor {
    /// The number of earlier events.
    events: u64,
    /// The number of messages that the earlier events stand for.
    messages: u64,
    /// The size of the earlier events.
    bytes: u64,
}

pub(super) struct Backlog<T> {
    /// Each event, with the position before it.
    events: VecDeque<(Cursor, T)>,
    end: Cursor,
    /// The number of readers at each position, keyed by [`Cursor::events`]. Subscribers that wait for the next event
    /// are not included.
    readers: BTreeMap<u64, usize>,
    /// The number of subscribers whose next event has been dropped.
    overtaken: usize,
}

/// The next events for a subscriber.
pub(super) struct Batch<T> {
    /// The subscriber's position before the batch.
    start: Cursor,
    /// The number of messages in the dropped events before the batch, or `None` if no event was dropped.
    pub(super) skipped: Option<u64>,
    /// Each event, with the position after it.
    pub(super) events: Vec<(T, Cursor)>,
}

impl<T> Batch<T> {
    /// Returns the position of a subscriber that has got the first `count` events of this batch.
    pub(super) fn cursor_after(&self, count: usize) -> Cursor {
        if count == 0 {
            return self.start;
        }
        let (_, after_event) = self.events[count - 1];
        after_event
    }
}

impl<T: Clone> Backlog<T> {
    pub(super) fn new() -> Self {
        Self { events: VecDeque::new(), end: Cursor::default(), readers: BTreeMap::new(), overtaken: 0 }
    }

    pub(super) fn end(&self) -> Cursor {
        self.end
    }

    pub(super) fn len(&self) -> usize {
        self.events.len()
    }

    pub(super) fn overtaken(&self) -> usize {
        self.overtaken
    }

    pub(super) fn has_readers(&self) -> bool {
        !self.readers.is_empty()
    }

    fn start(&self) -> Cursor {
        self.events.front().map_or(self.end, |(before, _)| *before)
    }

    /// Adds an event that stands for `messages` messages, including missed messages.
    pub(super) fn push(&mut self, event: T, messages: u64, bytes: usize) {
        self.events.push_back((self.end, event));
        self.end.events += 1;
        // A peer can report any number of missed messages.
        self.end.messages = self.end.messages.wrapping_add(messages);
        self.end.bytes += bytes as u64;
    }

    /// Keeps the events from `cursor` onwards for `count` more subscribers.
    pub(super) fn add_readers(&mut self, cursor: Cursor, count: usize) {
        *self.readers.entry(cursor.events).or_default() += count;
        if cursor.events < self.start().events {
            self.overtaken += count;
        }
    }

    pub(super) fn remove_readers(&mut self, cursor: Cursor, count: usize) {
        let remaining = self.readers.remove(&cursor.events).map_or(0, |readers| readers - count);
        if remaining > 0 {
            self.readers.insert(cursor.events, remaining);
        }
        if cursor.events < self.start().events {
            self.overtaken -= count;
        }
    }

    /// Returns up to `max` events for a subscriber at `cursor`.
    pub(super) fn batch(&self, cursor: Cursor, max: usize) -> Batch<T> {
        let start = self.start();
        let is_overtaken = cursor.events < start.events;
        let skipped = is_overtaken.then(|| start.messages.wrapping_sub(cursor.messages));

        let first_index = cursor.events.saturating_sub(start.events) as usize;
        let events = self.events.range(first_index..).map(|(_, event)| event.clone());
        // The position after an event is the position before the next event.
        let next_events = self.events.iter().skip(first_index + 1);
        let positions_after = next_events.map(|(before, _)| *before).chain([self.end]);

        Batch { start: cursor, skipped, events: events.zip(positions_after).take(max).collect() }
    }

    /// Returns whether more than `amount` follows `cursor`.
    pub(super) fn is_behind(&self, cursor: Cursor, amount: Amount) -> bool {
        self.end.events - cursor.events > amount.events || self.end.bytes - cursor.bytes > amount.bytes
    }

    /// Returns the number of subscribers that are more than `amount` behind, and whose next event is still here.
    pub(super) fn count_behind(&self, amount: Amount) -> usize {
        let start = self.start().events;
        let old_events = self.events.partition_point(|(before, _)| self.is_behind(*before, amount));
        let old_positions = start..start + old_events as u64;
        self.readers.range(old_positions).map(|(_, readers)| readers).sum()
    }

    /// Removes the oldest event if no subscriber needs it, or if the backlog exceeds `max`. Returns the event, and the
    /// number of subscribers that miss it. The last event stays while it is needed, because it reports the loss.
    pub(super) fn pop(&mut self, max: Amount) -> Option<(T, usize)> {
        let start = self.start();
        let readers_at_start = self.readers.get(&start.events).copied().unwrap_or(0);
        let readers = self.overtaken + readers_at_start;
        let is_last_event = self.events.len() == 1;
        if readers > 0 && (is_last_event || !self.is_behind(start, max)) {
            return None;
        }

        let (_, event) = self.events.pop_front()?;
        // All readers that still needed the event are overtaken now.
        self.overtaken = readers;
        if self.events.is_empty() {
            self.events.shrink_to(IDLE_CAPACITY);
        }
        Some((event, readers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: Amount = Amount { events: 3, bytes: 100 };

    fn trim(backlog: &mut Backlog<u32>) -> Vec<(u32, usize)> {
        std::iter::from_fn(|| backlog.pop(MAX)).collect()
    }

    #[test]
    fn events_stay_until_their_last_reader_has_moved_on() {
        let mut backlog = Backlog::new();
        let start = backlog.end();
        backlog.add_readers(start, 2);
        for event in 1..=3 {
            backlog.push(event, 1, 1);
        }

        let batch = backlog.batch(start, 2);
        let events: Vec<u32> = batch.events.iter().map(|(event, _)| *event).collect();
        assert_eq!(batch.skipped, None);
        assert_eq!(events, [1, 2]);

        for trimmed in [vec![], vec![(1, 0), (2, 0)]] {
            backlog.remove_readers(start, 1);
            backlog.add_readers(batch.cursor_after(2), 1);
            assert_eq!(trim(&mut backlog), trimmed);
        }
    }

    #[test]
    fn overtaken_reader_learns_how_many_messages_it_has_missed() {
        let mut backlog = Backlog::new();
        let start = backlog.end();
        backlog.add_readers(start, 1);
        for event in 1..=5 {
            backlog.push(event, 10, 1);
        }
        assert_eq!(backlog.count_behind(MAX), 1);
        assert_eq!(trim(&mut backlog), [(1, 1), (2, 1)]);
        assert_eq!((backlog.batch(start, 9).skipped, backlog.count_behind(MAX)), (Some(20), 0));

        backlog.push(6, 1, 1000);
        assert_eq!(trim(&mut backlog), [(3, 1), (4, 1), (5, 1)]);
        let batch = backlog.batch(start, 9);
        assert_eq!((batch.skipped, batch.events), (Some(50), vec![(6, backlog.end())]));
        backlog.remove_readers(start, 1);
        assert_eq!(trim(&mut backlog), [(6, 0)]);
    }
}
