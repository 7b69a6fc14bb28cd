//! Shares the capacity of a send queue fairly among the handlers to which its messages go.
//!
//! ```text
//!   0                         limit                      2 × limit
//!   ├──────── any message ──────┼──────── the reserve ───────┤
//! ```
//!
//! Any handler may fill a queue up to its limit, so that a burst fits. The reserve is only for handlers that have
//! little in the queue. Their share shrinks as the reserve fills, so some capacity remains however many
//! handlers are slow.
//!
//! The part before the reserve is called the common part. For a sender that waits for capacity, the common part is only
//! half of the limit.

use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::wire::handler_name::HandlerName;

/// A handler gets capacity from the reserve until it holds this fraction of the free capacity.
const SHARE_DIVISOR: usize = 8;

/// A handler with nothing in the queue may use this fraction of the free capacity for one message.
const FIRST_MESSAGE_DIVISOR: usize = 2;

/// The fraction of the limit of messages that every handler gets, until a quarter of the reserve is in use.
const MIN_SHARE_DIVISOR: usize = 512;

/// The behaviour of a sender if the queue is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WhenFull {
    Fail,
    /// Such a sender keeps the queue full for as long as it has messages, so it gets only half of the limit.
    Wait,
    /// The message waits in the overflow behind the queue, if the budget of the overflow has room.
    Overflow,
    /// The message overflows without a limit, as with actix's `do_send`.
    AlwaysOverflow,
}

/// The use of one limit, in messages or in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub(super) total: usize,
    /// The part for all handlers of the new message's KIND. All topics have the same KIND.
    pub(super) of_kind: usize,
    /// The part for the new message's handler.
    pub(super) of_handler: usize,
}

impl Usage {
    /// Returns whether a further message is within its handler's minimum share. Many waiting senders use up their
    /// KIND's part after each acknowledgement, and would leave the last sender only one message for each round trip.
    pub(super) fn is_below_min_share(self, limit: usize) -> bool {
        self.of_handler < limit / MIN_SHARE_DIVISOR && self.total < limit + limit / 4
    }
}

/// The use of both limits of a queue.
pub(super) struct QueueUsage {
    pub(super) messages: Usage,
    pub(super) bytes: Usage,
}

impl WhenFull {
    /// Returns the part of `limit` that any message may use.
    pub(super) fn common_part(self, limit: usize) -> usize {
        match self {
            Self::Fail => limit,
            Self::Wait | Self::Overflow | Self::AlwaysOverflow => limit / 2,
        }
    }

    /// Returns whether a queue may grow by `growth`. An empty queue accepts a message of any size.
    pub(super) fn fits(self, limit: usize, usage: Usage, growth: usize) -> bool {
        let common_part = self.common_part(limit);
        if usage.total == 0 || usage.total.saturating_add(growth) <= common_part {
            return true;
        }

        // The reserve is as large as the limit.
        let capacity = common_part.saturating_add(limit);
        let free = capacity.saturating_sub(usage.total);

        // A KIND with many handlers must leave a part of the reserve to other KINDs. So it may use only as much of the
        // reserve as is still free.
        let free_for_kind = common_part.saturating_add(free).saturating_sub(usage.of_kind);

        let divisor = if usage.of_handler == 0 { FIRST_MESSAGE_DIVISOR } else { SHARE_DIVISOR };
        let handler_share = free.min(free_for_kind) / divisor;
        usage.of_handler + growth <= handler_share
    }
}

/// Counts the messages in one queue, by handler and by KIND.
#[derive(Default)]
pub(super) struct Shares {
    /// The key is the handler's number and KIND.
    by_handler: Tallies<(u64, &'static str)>,
    by_kind: Tallies<&'static str>,
}

impl Shares {
    /// Counts a message that has entered the queue, and returns the number of messages for its handler.
    #[inline]
    pub(super) fn add(&mut self, handler: HandlerName<'static>, bytes: usize, when_full: WhenFull) -> usize {
        self.select(handler);
        self.by_handler.selected.add(bytes, when_full);
        self.by_kind.selected.add(bytes, when_full);
        self.by_handler.selected.count
    }

    /// Stops counting a message that has left the queue.
    #[inline]
    pub(super) fn subtract(&mut self, handler: HandlerName<'static>, bytes: usize, when_full: WhenFull) {
        self.select(handler);
        self.by_handler.selected.subtract(bytes, when_full);
        self.by_kind.selected.subtract(bytes, when_full);
    }

    /// Returns whether the queue has a message for `handler` from a sender that waits.
    pub(super) fn has_waiting_sender(&mut self, handler: HandlerName<'static>) -> bool {
        self.select(handler);
        self.by_handler.selected.from_waiting_senders > 0
    }

    /// Returns the number of messages for `handler`.
    #[inline]
    pub(super) fn count(&mut self, handler: HandlerName<'static>) -> usize {
        self.select(handler);
        self.by_handler.selected.count
    }

    /// Returns each handler that may have messages, with their number.
    pub(super) fn counts(&self) -> impl Iterator<Item = (HandlerName<'static>, usize)> {
        let Tallies { selected_key, selected, others } = &self.by_handler;
        let tallies = others.iter().chain([(selected_key, selected)]);
        tallies.map(|(&(number, kind), tally)| (HandlerName { kind, number }, tally.count))
    }

    /// Returns the usage that applies to a new message for `handler`, in a queue with the given totals.
    pub(super) fn usage(
        &mut self,
        handler: HandlerName<'static>,
        (total_count, total_bytes): (usize, usize),
    ) -> QueueUsage {
        self.select(handler);
        let of_handler = &self.by_handler.selected;
        let of_kind = &self.by_kind.selected;
        QueueUsage {
            messages: Usage { total: total_count, of_kind: of_kind.count, of_handler: of_handler.count },
            bytes: Usage { total: total_bytes, of_kind: of_kind.bytes, of_handler: of_handler.bytes },
        }
    }

    /// Selects the tallies of `handler` and of its KIND.
    #[inline]
    fn select(&mut self, handler: HandlerName<'static>) {
        // Comparing addresses is faster than comparing strings, and nearly always settles the comparison.
        let (number, kind) = self.by_handler.selected_key;
        let is_selected = number == handler.number && std::ptr::eq(kind, handler.kind);
        if !is_selected {
            self.select_by_value(handler);
        }
    }

    #[inline(never)]
    fn select_by_value(&mut self, HandlerName { kind, number }: HandlerName<'static>) {
        if self.by_handler.selected_key != (number, kind) {
            self.by_handler.select((number, kind));
        }
        if self.by_kind.selected_key != kind {
            self.by_kind.select(kind);
        }
    }
}

/// The sums over the queued messages of one handler or one KIND.
#[derive(Default)]
struct Tally {
    count: usize,
    bytes: usize,
    /// The number of messages from senders that wait.
    from_waiting_senders: usize,
}

impl Tally {
    #[inline(always)]
    fn add(&mut self, bytes: usize, when_full: WhenFull) {
        self.count += 1;
        self.bytes += bytes;
        if when_full != WhenFull::Fail {
            self.from_waiting_senders += 1;
        }
    }

    #[inline(always)]
    fn subtract(&mut self, bytes: usize, when_full: WhenFull) {
        self.count -= 1;
        self.bytes -= bytes;
        if when_full != WhenFull::Fail {
            self.from_waiting_senders -= 1;
        }
    }
}

/// A map that keeps one selected entry apart, because consecutive messages usually go to the same handler.
#[derive(Default)]
struct Tallies<K> {
    selected_key: K,
    selected: Tally,
    /// The other entries that have any messages.
    others: SortedMap<K, Tally>,
}

impl<K: Ord> Tallies<K> {
    fn select(&mut self, key: K) {
        let tally = self.others.remove(&key).unwrap_or_default();
        let previous = std::mem::replace(&mut self.selected, tally);
        let previous_key = std::mem::replace(&mut self.selected_key, key);
        if previous.count > 0 {
            self.others.insert(previous_key, previous);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: usize = 4096;

    #[derive(Default)]
    struct Queue {
        shares: Shares,
        len: usize,
    }

    impl Queue {
        fn push(&mut self, kind: &'static str, number: u64, when_full: WhenFull) -> bool {
            let handler = HandlerName { kind, number };
            let usage = self.shares.usage(handler, (self.len, 0)).messages;
            let fits = when_full.fits(LIMIT, usage, 1);
            if fits {
                self.shares.add(handler, 0, when_full);
                self.len += 1;
            }
            fits
        }

        fn fill(&mut self, kind: &'static str, number: u64, when_full: WhenFull) -> usize {
            let len_before = self.len;
            while self.push(kind, number, when_full) {}
            self.len - len_before
        }
    }

    #[test]
    fn one_handler_fills_the_limit_or_half_of_it_if_its_sender_waits() {
        assert_eq!(Queue::default().fill("bulk", 0, WhenFull::Fail), LIMIT);
        assert_eq!(Queue::default().fill("bulk", 0, WhenFull::Wait), LIMIT / 2);
    }

    #[test]
    fn full_queue_still_accepts_other_handlers_whether_or_not_their_senders_wait() {
        let mut queue = Queue::default();
        queue.fill("bulk", 0, WhenFull::Fail);
        assert_eq!(queue.fill("waiting", 0, WhenFull::Wait), 227);
        assert_eq!(queue.fill("bulk", 1, WhenFull::Fail), 387);
    }

    #[test]
    fn many_handlers_of_one_kind_leave_capacity_for_other_kinds() {
        let mut queue = Queue::default();
        let rooms = (1..).take_while(|room| queue.push("room", *room, WhenFull::Fail)).count();
        assert_eq!(rooms, LIMIT + LIMIT / 2);
        assert_eq!(queue.fill("pull", 0, WhenFull::Fail), 227);
    }

    #[test]
    fn many_busy_handlers_leave_capacity_for_a_quiet_handler_of_their_kind() {
        let mut queue = Queue::default();
        for room in 1..=20 {
            queue.fill("room", room, WhenFull::Wait);
        }
        assert!(queue.push("room", 21, WhenFull::Wait) && queue.push("room", 21, WhenFull::Wait));
    }

    #[test]
    fn minimum_share_is_eight_messages_until_a_quarter_of_the_reserve_is_in_use() {
        let fits =
            |(of_handler, total)| Usage { total, of_kind: total, of_handler }.is_below_min_share(LIMIT);
        assert_eq!([(7, 5119), (8, 5119), (7, 5120)].map(fits), [true, false, false]);
    }

    #[test]
    fn queue_never_exceeds_twice_its_limit() {
        let mut queue = Queue::default();
        for kind in 0..1000 {
            queue.fill(kind.to_string().leak(), 0, WhenFull::Fail);
        }
        assert_eq!(queue.len, 2 * LIMIT - 1);
    }

    #[test]
    fn handlers_without_messages_are_forgotten() {
        let mut shares = Shares::default();
        let handlers = (0..100).map(|number| HandlerName { kind: ["a", "b"][number as usize % 2], number });
        for handler in handlers.clone() {
            shares.add(handler, 10, WhenFull::Fail);
        }
        let QueueUsage { messages, bytes } = shares.usage(HandlerName::of("a"), (100, 1000));
        assert_eq!((messages.of_handler, messages.of_kind), (1, 50));
        assert_eq!((bytes.of_handler, bytes.of_kind), (10, 500));

        for handler in handlers {
            shares.subtract(handler, 10, WhenFull::Fail);
        }
        assert!(shares.by_handler.others.is_empty() && shares.by_kind.others.is_empty());
    }
}
