//! A buffer of a topic's recent messages, for replay to hubs. It uses no I/O and no clock.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use actix_memberlist::TraceContext;
use bytes::Bytes;
use tokio::time::Instant;

use super::publication::MAX_SHORT_MESSAGE;

/// How long published messages are buffered for replay. This is long enough for a publisher to learn of a new
/// subscription, even with packet loss.
const RETENTION: Duration = Duration::from_secs(60);

/// The maximum number of buffered messages per topic. `MAX_BYTES` limits their total size, although a single
/// message may exceed that limit.
const MAX_MESSAGES: usize = 4096;
const MAX_BYTES: usize = 4 << 20;

/// The maximum size of the buffered messages of all topics on a node, in bytes.
pub(super) const MAX_TOTAL_BYTES: usize = 64 << 20;

/// The memory overhead that is counted for each buffered message, in bytes. `TOPIC_OVERHEAD` is counted once
/// for each topic that retains messages.
const MESSAGE_OVERHEAD: usize = 64;
const TOPIC_OVERHEAD: usize = 1024;

/// The maximum number of evicted messages whose publishing time is remembered. `MIN_MARK_GAP` is the minimum
/// interval between two remembered times.
const MAX_MARKS: usize = 128;
const MIN_MARK_GAP: Duration = Duration::from_millis(50);

/// Replaces `MAX_MARKS` for a topic that has had no message for `RETENTION`.
const MAX_QUIET_MARKS: usize = 16;

/// A topic is busy if it has had more than this many messages within `RETENTION`.
const BUSY_MESSAGES: usize = 64;

/// An encoded message, or one piece of a large message.
pub(super) struct Piece {
    pub(super) number: u64,
    pub(super) at: Instant,
    /// Whether this is the last piece of its message.
    pub(super) ends: bool,
    pub(super) bytes: Bytes,
    /// The publisher's trace context. Set only on the last piece of a message.
    pub(super) trace: Option<Box<TraceContext>>,
}

/// The recent messages of a topic.
pub(super) struct Recent {
    pieces: VecDeque<Piece>,
    bytes: usize,
    /// The total size of the buffers of all topics on the node, in bytes.
    total: Arc<AtomicUsize>,
    /// The publishing times and sequence numbers of a sample of the evicted messages. The newest evicted
    /// message is always included.
    marks: VecDeque<(Instant, u64)>,
    /// The number of most recent messages to retain regardless of age.
    keep: u64,
    /// Whether the spare memory was freed after the last message.
    is_compact: bool,
}

impl Recent {
    pub(super) fn new(total: Arc<AtomicUsize>) -> Self {
        Self { pieces: VecDeque::new(), bytes: 0, total, marks: VecDeque::new(), keep: 0, is_compact: true }
    }

    /// Retains at least the last `count` messages from now on, within the size limits. Returns whether the
    /// retained count increased.
    pub(super) fn keep(&mut self, count: usize) -> bool {
        let (before, count) = (self.keep, count.min(MAX_MESSAGES) as u64);
        if before == 0 && count > 0 {
            self.bytes += TOPIC_OVERHEAD;
            self.total.fetch_add(TOPIC_OVERHEAD, Relaxed);
        }
        self.keep = before.max(count);
        self.keep > before
    }

    pub(super) fn kept(&self) -> u64 {
        self.keep
    }

    /// Adds the next message, and evicts old messages that exceed the limits.
    pub(super) fn push(
        &mut self,
        number: u64,
        at: Instant,
        pieces: impl IntoIterator<Item = Bytes, IntoIter: ExactSizeIterator>,
        trace: Option<TraceContext>,
    ) {
        self.is_compact = false;
        let pieces = pieces.into_iter();
        let last = pieces.len().saturating_sub(1);
        let before = self.bytes;
        for (index, bytes) in pieces.enumerate() {
            self.bytes += bytes.len() + MESSAGE_OVERHEAD;
            let trace = trace.filter(|_| index == last).map(Box::new);
            self.pieces.push_back(Piece { number, at, ends: index == last, bytes, trace });
        }
        while (self.pieces.len() > MAX_MESSAGES || self.bytes > MAX_BYTES) && self.has_several() {
            self.remove_first();
        }
        self.update_total(before);

        while self.total.load(Relaxed) > MAX_TOTAL_BYTES && !self.pieces.is_empty() {
            self.drop_first();
        }
    }

    fn has_several(&self) -> bool {
        self.pieces.front().map(|piece| piece.number) < self.pieces.back().map(|piece| piece.number)
    }

    /// Adjusts the node's total after a change of this buffer, which had `before` bytes.
    #[inline]
    fn update_total(&self, before: usize) {
        match self.bytes.cmp(&before) {
            Ordering::Greater => _ = self.total.fetch_add(self.bytes - before, Relaxed),
            Ordering::Less => _ = self.total.fetch_sub(before - self.bytes, Relaxed),
            Ordering::Equal => {}
        }
    }

    /// Evicts the oldest message.
    fn drop_first(&mut self) {
        let before = self.bytes;
        self.remove_first();
        self.update_total(before);
    }

    /// Removes the oldest message, and remembers when it was published. The caller must update the total.
    #[inline]
    fn remove_first(&mut self) {
        while let Some(piece) = self.pieces.pop_front() {
            self.bytes -= piece.bytes.len() + MESSAGE_OVERHEAD;
            if piece.ends {
                return self.mark(piece.at, piece.number);
            }
        }
    }

    #[inline]
    fn mark(&mut self, at: Instant, number: u64) {
        let mut latest = self.marks.iter_mut().rev();
        match (latest.next(), latest.next()) {
            (Some(last), Some(previous)) if last.0 < previous.0 + MIN_MARK_GAP => *last = (at, number),
            _ => {
                self.marks.push_back((at, number));
                self.thin_marks(MAX_MARKS);
            }
        }
    }

    /// Thins out the timestamps to at most `max`, so that older timestamps are further apart.
    fn thin_marks(&mut self, max: usize) {
        while self.marks.len() > max {
            let last = self.marks.len() - 1;
            let gap = |i: &usize| {
                let [before, mark, after, newest] = [i - 1, *i, i + 1, last].map(|i| self.marks[i].0);
                (after - before).as_secs_f64() / (newest - mark).as_secs_f64()
            };
            let least = (1..last).min_by(|one, other| gap(one).total_cmp(&gap(other)));
            self.marks.remove(least.unwrap_or(0));
        }
    }

    pub(super) fn is_busy(&self, now: Instant) -> bool {
        let earlier = self.pieces.len().checked_sub(BUSY_MESSAGES + 1).map(|index| &self.pieces[index]);
        earlier.is_some_and(|piece| now.saturating_duration_since(piece.at) <= RETENTION)
    }

    /// Frees the spare memory if the topic has had no message for `RETENTION`. Returns whether it has done so.
    pub(super) fn compact_if_quiet(&mut self, now: Instant) -> bool {
        if self.is_compact || self.last_at().is_some_and(|at| now.saturating_duration_since(at) <= RETENTION)
        {
            return false;
        }
        // A short message would keep the whole buffer into which it was encoded.
        let short = self.pieces.iter_mut().filter(|piece| piece.bytes.len() <= MAX_SHORT_MESSAGE);
        short.for_each(|piece| piece.bytes = Bytes::copy_from_slice(&piece.bytes));
        self.thin_marks(MAX_QUIET_MARKS);
        self.pieces.shrink_to_fit();
        self.marks.shrink_to_fit();
        self.is_compact = true;
        true
    }

    /// Drops the messages that are older than `RETENTION`, except those that are retained for new
    /// subscribers.
    pub(super) fn forget(&mut self, now: Instant) {
        let kept = self.pieces.back().map_or(0, |last| (last.number + 1).saturating_sub(self.keep));
        let is_old =
            |piece: &Piece| piece.number < kept && now.saturating_duration_since(piece.at) > RETENTION;
        while self.pieces.front().is_some_and(is_old) {
            self.drop_first();
        }
    }

    /// Drops all messages except the retained messages.
    pub(super) fn trim(&mut self) {
        let kept = self.pieces.back().map_or(0, |last| (last.number + 1).saturating_sub(self.keep));
        while self.pieces.front().is_some_and(|piece| piece.number < kept) {
            self.drop_first();
        }
    }

    pub(super) fn clear(&mut self) {
        while !self.pieces.is_empty() {
            self.drop_first();
        }
    }

    /// Returns the time of the newest buffered message.
    pub(super) fn last_at(&self) -> Option<Instant> {
        self.pieces.back().map(|piece| piece.at)
    }

    pub(super) fn len(&self) -> usize {
        self.pieces.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Returns the sequence number of the oldest buffered message.
    pub(super) fn first(&self) -> Option<u64> {
        self.pieces.front().map(|piece| piece.number)
    }

    /// Returns the sequence number of the first message published at or after `at`. If the exact number is no
    /// longer known, returns a lower sequence number. Returns 1 if `at` is `None`.
    pub(super) fn since(&self, at: Option<Instant>) -> u64 {
        let Some(at) = at else { return 1 };
        let before = self.pieces.partition_point(|piece| piece.at < at);
        let last = match before.checked_sub(1) {
            Some(last) => Some(self.pieces[last].number),
            None => self.marks.iter().rev().find(|(mark, _)| *mark < at).map(|(_, number)| *number),
        };
        last.map_or(1, |last| last + 1)
    }

    /// Returns the buffered pieces, starting at the message with sequence number `number`.
    pub(super) fn from(&self, number: u64) -> impl Iterator<Item = &Piece> {
        self.pieces.range(self.pieces.partition_point(|piece| piece.number < number)..)
    }
}

impl Drop for Recent {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(len: usize) -> Vec<Bytes> {
        vec![vec![0; len].into()]
    }

    #[test]
    fn since_returns_the_exact_number_or_an_earlier_one() {
        let (mut recent, start) = (Recent::new(Arc::default()), Instant::now());
        let at = |n: u64| start + Duration::from_millis(n);
        assert_eq!(recent.since(Some(start)), 1);
        for n in 1..=100_000 {
            recent.push(n, at(n), message(1), None);
        }
        assert_eq!(recent.first(), Some(100_001 - MAX_MESSAGES as u64));
        for n in (1..=100_001).step_by(7) {
            let since = recent.since(Some(at(n)));
            let is_kept = n >= 100_001 - MAX_MESSAGES as u64;
            let distance = if is_kept { 0 } else { 100 + (100_000 - n) / 4 };
            assert!(since <= n && n <= since + distance, "{n} {since}");
        }
        assert_eq!((recent.since(None), recent.since(Some(start))), (1, 1));
        recent.forget(at(200_000));
        assert!(recent.is_empty());
        assert_eq!((recent.since(Some(at(100_001))), recent.marks.len() <= MAX_MARKS), (100_001, true));
    }

    #[test]
    fn topic_and_total_sizes_are_bounded_and_released() {
        let (total, now) = (Arc::<AtomicUsize>::default(), Instant::now());
        let mut all: Vec<_> = (0..40).map(|_| Recent::new(total.clone())).collect();
        for n in 1..=100 {
            for recent in &mut all {
                recent.push(n, now, vec![vec![0; 50_000].into(), vec![0; 50_000].into()], None);
                assert!(recent.bytes <= MAX_BYTES && total.load(Relaxed) <= MAX_TOTAL_BYTES);
                assert!(
                    recent.from(0).next().is_none_or(|piece| !piece.ends),
                    "only whole messages are evicted"
                );
            }
        }
        all.truncate(1);
        all[0].push(101, now, message(10 << 20), None);
        assert_eq!(all[0].first(), Some(101), "a single message may exceed the limit");
        drop(all);
        assert_eq!(total.load(Relaxed), 0);
    }
}
