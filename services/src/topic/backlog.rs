//! The events of a topic that some local subscribers have not got yet. All subscribers share one copy of each
//! event. This module does no I/O and reads no clock.

use std::collections::{BTreeMap, VecDeque};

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
    bytes: u64,
}

pub(super) struct Backlog<T> {
    /// Each event, with the position before it.
    events: VecDeque<(Cursor, T)>,
    end: Cursor,
    /// The number of subscribers at each position. It omits the subscribers that wait for the next event.
    readers: BTreeMap<u64, usize>,
    /// The number of subscribers whose next event has been dropped.
    overtaken: usize,
}

/// The next events for a subscriber.
pub(super) struct Batch<T> {
    /// The number of messages in the dropped events before the batch, or `None` if no event was dropped.
    pub(super) skipped: Option<u64>,
    /// Each event, with the position after it.
    pub(super) events: Vec<(T, Cursor)>,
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
        let left = self.readers.remove(&cursor.events).unwrap_or(count) - count;
        if left > 0 {
            self.readers.insert(cursor.events, left);
        }
        if cursor.events < self.start().events {
            self.overtaken -= count;
        }
    }

    /// Returns up to `max` events for a subscriber at `cursor`.
    pub(super) fn batch(&self, cursor: Cursor, max: usize) -> Batch<T> {
        let start = self.start();
        let first = cursor.events.saturating_sub(start.events) as usize;
        let after = self.events.iter().skip(first + 1).map(|(before, _)| *before).chain([self.end]);
        let events = self.events.range(first..).map(|(_, event)| event.clone()).zip(after).take(max);
        let skipped = (cursor.events < start.events).then(|| start.messages.wrapping_sub(cursor.messages));
        Batch { skipped, events: events.collect() }
    }

    /// Returns whether more than `amount` follows `cursor`.
    pub(super) fn is_behind(&self, cursor: Cursor, amount: Amount) -> bool {
        self.end.events - cursor.events > amount.events || self.end.bytes - cursor.bytes > amount.bytes
    }

    /// Returns the number of subscribers that are more than `amount` behind, and whose next event is still here.
    pub(super) fn count_behind(&self, amount: Amount) -> usize {
        let (start, count) =
            (self.start().events, self.events.partition_point(|(before, _)| self.is_behind(*before, amount)));
        self.readers.range(start..start + count as u64).map(|(_, readers)| readers).sum()
    }

    /// Removes the oldest event if no subscriber needs it, or if the backlog exceeds `max`. Returns the event, and the
    /// number of subscribers that miss it. The last event stays while it is needed, because it reports the loss.
    pub(super) fn pop(&mut self, max: Amount) -> Option<(T, usize)> {
        let start = self.start();
        let readers = self.overtaken + self.readers.get(&start.events).copied().unwrap_or(0);
        if readers > 0 && (self.events.len() == 1 || !self.is_behind(start, max)) {
            return None;
        }
        let (_, event) = self.events.pop_front()?;
        self.overtaken = readers;
        if self.events.is_empty() {
            self.events.shrink_to(4);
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
        (1..=3).for_each(|event| backlog.push(event, 1, 1));
        let batch = backlog.batch(start, 2);
        assert_eq!((batch.skipped, batch.events[0].0, batch.events[1].0), (None, 1, 2));
        for trimmed in [vec![], vec![(1, 0), (2, 0)]] {
            backlog.remove_readers(start, 1);
            backlog.add_readers(batch.events[1].1, 1);
            assert_eq!(trim(&mut backlog), trimmed);
        }
    }

    #[test]
    fn overtaken_reader_learns_how_many_messages_it_has_missed() {
        let mut backlog = Backlog::new();
        let start = backlog.end();
        backlog.add_readers(start, 1);
        (1..=5).for_each(|event| backlog.push(event, 10, 1));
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
