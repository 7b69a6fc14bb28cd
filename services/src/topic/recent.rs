//! A buffer of a topic's recent messages, for replay to new subscribers. It uses no I/O and no clock.
//!
//! Messages expire after [`RETENTION`], except for a configured number of *retained* messages. A replay must know how
//! many messages it lacks, so the buffer also keeps *marks*: the times and sequence numbers of some evicted messages.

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
pub(super) const MESSAGE_OVERHEAD: usize = 64;
pub(super) const TOPIC_OVERHEAD: usize = 1024;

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
    /// The sequence number of the message.
    pub(super) number: u64,
    /// When the message was added to the buffer.
    pub(super) time: Instant,
    /// Whether this is the last piece of its message.
    pub(super) is_last: bool,
    pub(super) bytes: Bytes,
    /// The publisher's trace context. Set only on the last piece of a message.
    pub(super) trace: Option<Box<TraceContext>>,
}

impl Piece {
    fn is_expired(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.time) > RETENTION
    }
}

/// The publishing time and sequence number of an evicted message.
struct Mark {
    time: Instant,
    number: u64,
}

/// The recent messages of a topic.
pub(super) struct Recent {
    pieces: VecDeque<Piece>,
    /// The size of this buffer, including the overheads.
    bytes: usize,
    /// The total size of the buffers of all topics on the node.
    total_bytes: Arc<AtomicUsize>,
    /// A sample of the evicted messages, oldest first. The newest evicted message is always included.
    marks: VecDeque<Mark>,
    /// The number of most recent messages to retain regardless of age.
    retained_count: u64,
    /// Whether the spare memory was freed after the last message.
    is_compact: bool,
}

impl Recent {
    pub(super) fn new(total_bytes: Arc<AtomicUsize>) -> Self {
        Self {
            pieces: VecDeque::new(),
            bytes: 0,
            total_bytes,
            marks: VecDeque::new(),
            retained_count: 0,
            is_compact: true,
        }
    }

    /// Retains at least the last `count` messages from now on, within the size limits. Returns whether the
    /// retained count increased.
    pub(super) fn retain_at_least(&mut self, count: usize) -> bool {
        let count = count.min(MAX_MESSAGES) as u64;
        if count <= self.retained_count {
            return false;
        }

        if self.retained_count == 0 {
            self.bytes += TOPIC_OVERHEAD;
            self.total_bytes.fetch_add(TOPIC_OVERHEAD, Relaxed);
        }
        self.retained_count = count;
        true
    }

    pub(super) fn retained_count(&self) -> u64 {
        self.retained_count
    }

    /// Adds the next message, and evicts old messages that exceed the limits.
    pub(super) fn push(
        &mut self,
        number: u64,
        time: Instant,
        pieces: impl IntoIterator<Item = Bytes, IntoIter: ExactSizeIterator>,
        trace: Option<TraceContext>,
    ) {
        self.is_compact = false;
        let bytes_before = self.bytes;

        let pieces = pieces.into_iter();
        let last_index = pieces.len().saturating_sub(1);
        for (index, bytes) in pieces.enumerate() {
            self.bytes += bytes.len() + MESSAGE_OVERHEAD;
            let is_last = index == last_index;
            let trace = if is_last { trace.map(Box::new) } else { None };
            self.pieces.push_back(Piece { number, time, is_last, bytes, trace });
        }

        // The topic's limits never evict the new message.
        while (self.pieces.len() > MAX_MESSAGES || self.bytes > MAX_BYTES) && self.has_several_messages() {
            self.pop_oldest();
        }
        self.update_total(bytes_before);

        // The node's limit is strict, and may evict the new message too.
        while self.total_bytes.load(Relaxed) > MAX_TOTAL_BYTES && !self.pieces.is_empty() {
            self.evict_oldest();
        }
    }

    fn has_several_messages(&self) -> bool {
        match (self.pieces.front(), self.pieces.back()) {
            (Some(oldest), Some(newest)) => oldest.number < newest.number,
            _ => false,
        }
    }

    /// Adjusts the node's total after a change of this buffer's size.
    #[inline]
    fn update_total(&self, bytes_before: usize) {
        match self.bytes.cmp(&bytes_before) {
            Ordering::Greater => {
                self.total_bytes.fetch_add(self.bytes - bytes_before, Relaxed);
            }
            Ordering::Less => {
                self.total_bytes.fetch_sub(bytes_before - self.bytes, Relaxed);
            }
            Ordering::Equal => {}
        }
    }

    /// Removes the oldest message, and updates the node's total.
    fn evict_oldest(&mut self) {
        let bytes_before = self.bytes;
        self.pop_oldest();
        self.update_total(bytes_before);
    }

    /// Removes the oldest message, and remembers when it was published. The caller must update the node's total.
    #[inline]
    fn pop_oldest(&mut self) {
        while let Some(piece) = self.pieces.pop_front() {
            self.bytes -= piece.bytes.len() + MESSAGE_OVERHEAD;
            if piece.is_last {
                self.add_mark(Mark { time: piece.time, number: piece.number });
                return;
            }
        }
    }

    /// Adds a mark. The newest evicted message must always have a mark, so [`MIN_MARK_GAP`] is enforced one step
    /// later: the new mark replaces the last mark if that one is too close to the mark before it.
    #[inline]
    fn add_mark(&mut self, mark: Mark) {
        let mut newest_first = self.marks.iter_mut().rev();
        if let Some(last) = newest_first.next()
            && let Some(previous) = newest_first.next()
            && last.time < previous.time + MIN_MARK_GAP
        {
            *last = mark;
        } else {
            self.marks.push_back(mark);
            self.thin_marks(MAX_MARKS);
        }
    }

    /// Thins out the marks to at most `max`, so that older marks are further apart.
    fn thin_marks(&mut self, max: usize) {
        while self.marks.len() > max {
            // The oldest and the newest mark always stay.
            let inner_marks = 1..self.marks.len() - 1;
            let least_useful = inner_marks
                .min_by(|left, right| self.relative_gap(*left).total_cmp(&self.relative_gap(*right)));
            self.marks.remove(least_useful.unwrap_or(0));
        }
    }

    /// Returns the gap that removing the mark at `index` would leave, divided by the age of that mark.
    fn relative_gap(&self, index: usize) -> f64 {
        let newest = &self.marks[self.marks.len() - 1];
        let age = newest.time - self.marks[index].time;
        let gap = self.marks[index + 1].time - self.marks[index - 1].time;
        gap.as_secs_f64() / age.as_secs_f64()
    }

    /// Returns whether more than [`BUSY_MESSAGES`] of the buffered pieces have not expired.
    pub(super) fn is_busy(&self, now: Instant) -> bool {
        // The pieces are in order of time, so only the oldest of the latest `BUSY_MESSAGES + 1` needs a check.
        let Some(index) = self.pieces.len().checked_sub(BUSY_MESSAGES + 1) else { return false };
        !self.pieces[index].is_expired(now)
    }

    /// Frees the spare memory if the topic has had no message for `RETENTION`. Returns whether it has done so.
    pub(super) fn compact_if_quiet(&mut self, now: Instant) -> bool {
        let is_quiet = self.pieces.back().is_none_or(|newest| newest.is_expired(now));
        if self.is_compact || !is_quiet {
            return false;
        }

        // Copy the short messages, because each would keep the whole buffer into which it was encoded.
        for piece in &mut self.pieces {
            if piece.bytes.len() <= MAX_SHORT_MESSAGE {
                piece.bytes = Bytes::copy_from_slice(&piece.bytes);
            }
        }

        self.thin_marks(MAX_QUIET_MARKS);
        self.pieces.shrink_to_fit();
        self.marks.shrink_to_fit();
        self.is_compact = true;
        true
    }

    /// Drops the messages that are older than `RETENTION`, except those that are retained for new
    /// subscribers.
    pub(super) fn forget_expired(&mut self, now: Instant) {
        let first_retained = self.first_retained_number();
        while self
            .pieces
            .front()
            .is_some_and(|oldest| oldest.number < first_retained && oldest.is_expired(now))
        {
            self.evict_oldest();
        }
    }

    /// Drops all messages except the retained messages.
    pub(super) fn trim(&mut self) {
        let first_retained = self.first_retained_number();
        while self.pieces.front().is_some_and(|oldest| oldest.number < first_retained) {
            self.evict_oldest();
        }
    }

    fn first_retained_number(&self) -> u64 {
        let Some(newest) = self.pieces.back() else { return 0 };
        (newest.number + 1).saturating_sub(self.retained_count)
    }

    pub(super) fn clear(&mut self) {
        while !self.pieces.is_empty() {
            self.evict_oldest();
        }
    }

    /// Returns the time of the newest buffered message.
    pub(super) fn last_time(&self) -> Option<Instant> {
        self.pieces.back().map(|piece| piece.time)
    }

    /// Returns the number of buffered pieces.
    pub(super) fn len(&self) -> usize {
        self.pieces.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Returns the sequence number of the oldest buffered message.
    pub(super) fn first_number(&self) -> Option<u64> {
        self.pieces.front().map(|piece| piece.number)
    }

    /// Returns the sequence number of the first message published at or after `time`. If the exact number is no
    /// longer known, returns a lower sequence number. Returns 1 if `time` is `None`.
    pub(super) fn first_number_since(&self, time: Option<Instant>) -> u64 {
        let Some(time) = time else { return 1 };

        let earlier_pieces = self.pieces.partition_point(|piece| piece.time < time);
        if earlier_pieces > 0 {
            return self.pieces[earlier_pieces - 1].number + 1;
        }

        // No buffered message is earlier, so only the marks of evicted messages can give a bound.
        let last_earlier_mark = self.marks.iter().rfind(|mark| mark.time < time);
        last_earlier_mark.map_or(1, |mark| mark.number + 1)
    }

    /// Returns the buffered pieces, starting at the message with sequence number `number`.
    pub(super) fn pieces_from(&self, number: u64) -> impl Iterator<Item = &Piece> {
        let first_index = self.pieces.partition_point(|piece| piece.number < number);
        self.pieces.range(first_index..)
    }
}

impl Drop for Recent {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.bytes, Relaxed);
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
        let mut recent = Recent::new(Arc::default());
        let start = Instant::now();
        let at = |n: u64| start + Duration::from_millis(n);
        assert_eq!(recent.first_number_since(Some(start)), 1);

        for n in 1..=100_000 {
            recent.push(n, at(n), message(1), None);
        }
        assert_eq!(recent.first_number(), Some(100_001 - MAX_MESSAGES as u64));
        for n in (1..=100_001).step_by(7) {
            let since = recent.first_number_since(Some(at(n)));
            let is_kept = n >= 100_001 - MAX_MESSAGES as u64;
            let distance = if is_kept { 0 } else { 100 + (100_000 - n) / 4 };
            assert!(since <= n && n <= since + distance, "{n} {since}");
        }
        assert_eq!((recent.first_number_since(None), recent.first_number_since(Some(start))), (1, 1));

        recent.forget_expired(at(200_000));
        assert!(recent.is_empty());
        assert_eq!(recent.first_number_since(Some(at(100_001))), 100_001);
        assert!(recent.marks.len() <= MAX_MARKS);
    }

    #[test]
    fn topic_and_total_sizes_are_bounded_and_released() {
        let total = Arc::<AtomicUsize>::default();
        let now = Instant::now();
        let mut all: Vec<_> = (0..40).map(|_| Recent::new(total.clone())).collect();
        for n in 1..=100 {
            for recent in &mut all {
                recent.push(n, now, vec![vec![0; 50_000].into(), vec![0; 50_000].into()], None);
                assert!(recent.bytes <= MAX_BYTES && total.load(Relaxed) <= MAX_TOTAL_BYTES);
                assert!(
                    recent.pieces_from(0).next().is_none_or(|piece| !piece.is_last),
                    "only whole messages are evicted"
                );
            }
        }

        all.truncate(1);
        all[0].push(101, now, message(10 << 20), None);
        assert_eq!(all[0].first_number(), Some(101), "a single message may exceed the limit");
        drop(all);
        assert_eq!(total.load(Relaxed), 0);
    }
}
