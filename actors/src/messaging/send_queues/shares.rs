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

use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::wire::handler_name::HandlerName;

/// A handler gets capacity from the reserve until it holds this fraction of the free capacity.
const SHARE_DIVISOR: usize = 8;

/// The behaviour of a sender if the queue is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WhenFull {
    Fail,
    /// Such a sender keeps the queue full for as long as it has messages, so it gets only half of the limit.
    Wait,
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

impl WhenFull {
    /// Returns the part of `limit` that any message may use.
    pub(super) fn common_part(self, limit: usize) -> usize {
        if self == Self::Wait { limit / 2 } else { limit }
    }

    /// Returns whether a queue may grow by `more`. An empty queue accepts a message of any size.
    pub(super) fn fits(self, limit: usize, usage: Usage, more: usize) -> bool {
        let common = self.common_part(limit);
        if usage.total == 0 || usage.total.saturating_add(more) <= common {
            return true;
        }
        let free = common.saturating_add(limit).saturating_sub(usage.total);
        let divisor = if usage.of_handler == 0 { 2 } else { SHARE_DIVISOR };
        usage.of_handler + more <= free / divisor && usage.of_kind + more <= common + free
    }
}

/// The messages in one queue, by handler and by KIND.
#[derive(Default)]
pub(super) struct Shares {
    by_handler: HeldByKey<(u64, &'static str)>,
    by_kind: HeldByKey<&'static str>,
}

impl Shares {
    #[inline]
    pub(super) fn add(&mut self, handler: HandlerName<'static>, bytes: usize, when_full: WhenFull) {
        for held in self.of(handler) {
            (held.count, held.bytes) = (held.count + 1, held.bytes + bytes);
            held.waiting += usize::from(when_full == WhenFull::Wait);
        }
    }

    #[inline]
    pub(super) fn subtract(&mut self, handler: HandlerName<'static>, bytes: usize, when_full: WhenFull) {
        for held in self.of(handler) {
            (held.count, held.bytes) = (held.count - 1, held.bytes - bytes);
            held.waiting -= usize::from(when_full == WhenFull::Wait);
        }
    }

    /// Returns whether the queue has a message for `handler` from a sender that waits.
    pub(super) fn has_waiting_sender(&mut self, handler: HandlerName<'static>) -> bool {
        self.of(handler)[0].waiting > 0
    }

    /// Returns the usage in messages and in bytes, for a queue with the given totals.
    pub(super) fn usage(
        &mut self,
        handler: HandlerName<'static>,
        (count, bytes): (usize, usize),
    ) -> [Usage; 2] {
        let [own, of_kind] = self.of(handler);
        [
            Usage { total: count, of_kind: of_kind.count, of_handler: own.count },
            Usage { total: bytes, of_kind: of_kind.bytes, of_handler: own.bytes },
        ]
    }

    #[inline]
    fn of(&mut self, handler: HandlerName<'static>) -> [&mut Held; 2] {
        // Comparing addresses is faster than comparing texts, and nearly always gives the answer.
        let (number, kind) = self.by_handler.key;
        if number != handler.number || !std::ptr::eq(kind, handler.kind) {
            self.select(handler);
        }
        [&mut self.by_handler.held, &mut self.by_kind.held]
    }

    #[inline(never)]
    fn select(&mut self, HandlerName { kind, number }: HandlerName<'static>) {
        if self.by_handler.key != (number, kind) {
            self.by_handler.select((number, kind));
        }
        if self.by_kind.key != kind {
            self.by_kind.select(kind);
        }
    }
}

#[derive(Default)]
struct Held {
    count: usize,
    bytes: usize,
    /// The number of messages from senders that wait.
    waiting: usize,
}

/// A map that keeps its latest entry apart, because consecutive messages usually go to the same handler.
#[derive(Default)]
struct HeldByKey<K> {
    key: K,
    held: Held,
    others: SortedMap<K, Held>,
}

impl<K: Ord> HeldByKey<K> {
    fn select(&mut self, key: K) {
        let held = std::mem::replace(&mut self.held, self.others.remove(&key).unwrap_or_default());
        let previous = std::mem::replace(&mut self.key, key);
        if held.count > 0 {
            self.others.insert(previous, held);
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
            let [usage, _] = self.shares.usage(handler, (self.len, 0));
            let fits = when_full.fits(LIMIT, usage, 1);
            if fits {
                self.shares.add(handler, 0, when_full);
                self.len += 1;
            }
            fits
        }

        fn fill(&mut self, kind: &'static str, number: u64, when_full: WhenFull) -> usize {
            (0..).take_while(|_| self.push(kind, number, when_full)).count()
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
        assert_eq!(queue.fill("bulk", 1, WhenFull::Fail), 430);
    }

    #[test]
    fn many_handlers_of_one_kind_leave_capacity_for_other_kinds() {
        let mut queue = Queue::default();
        let rooms = (1..).take_while(|room| queue.push("room", *room, WhenFull::Fail)).count();
        assert_eq!(rooms, LIMIT + LIMIT / 2);
        assert_eq!(queue.fill("pull", 0, WhenFull::Fail), 227);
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
        handlers.clone().for_each(|handler| shares.add(handler, 10, WhenFull::Fail));
        let [count, bytes] = shares.usage(HandlerName::of("a"), (100, 1000));
        assert_eq!((count.of_handler, count.of_kind, bytes.of_handler, bytes.of_kind), (1, 50, 10, 500));
        handlers.for_each(|handler| shares.subtract(handler, 10, WhenFull::Fail));
        assert!(shares.by_handler.others.is_empty() && shares.by_kind.others.is_empty());
    }
}
