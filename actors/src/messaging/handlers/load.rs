//! A handler's load, which consists of its unfinished messages, wherever they are: in its queue, in its mailbox, or
//! being handled.
//!
//! A handler whose load reaches a limit is *full*. Its senders are then asked to pause until half of that is free. The
//! messages that were already in flight still arrive, up to a higher, hard limit.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use super::context::MessageContext;

/// The number of one-way messages at which a handler is full. It is low, because a leave must finish them all.
pub(super) const PAUSE_ONE_WAY_COUNT: usize = 1024;

/// The number of messages of both kinds at which a handler is full. Requests end at their deadlines, so they need a
/// pause only to stay below [`MAX_COUNT`].
const PAUSE_COUNT: usize = MAX_COUNT / 4;

/// The hard limit for the number of messages.
const MAX_COUNT: usize = 65_536;

/// The size that every handler's load may reach, whatever the other handlers hold. The rest is its *excess*.
const GUARANTEED_BYTES: usize = 4 << 20;

/// The hard limit for the excess of one handler, in halves of `total_queue_bytes`. One half precedes the pause, and
/// every sender can then have its largest message in flight.
const HALVES_FOR_ONE_HANDLER: usize = 9;

/// The hard limit for all handlers. It is higher, so that a stuck handler leaves room for the other handlers.
const HALVES_FOR_ALL_HANDLERS: usize = 14;

#[derive(Clone, Copy, Default)]
pub(super) struct Load {
    pub(super) count: usize,
    pub(super) one_way_count: usize,
    bytes: usize,
}

impl Load {
    #[inline]
    pub(super) fn add(&mut self, message: &MessageContext) {
        self.count += 1;
        self.one_way_count += usize::from(message.responder.is_none());
        self.bytes += message.size();
    }

    #[inline]
    pub(super) fn subtract(&mut self, finished: Self) {
        self.count -= finished.count;
        self.one_way_count -= finished.one_way_count;
        self.bytes -= finished.bytes;
    }

    /// Returns the number of further bytes that cannot make the handler full. It is 0 if the handler may be full.
    #[inline]
    pub(super) fn guaranteed_room(self) -> usize {
        if self.has_too_many_messages() { 0 } else { GUARANTEED_BYTES.saturating_sub(self.bytes) }
    }

    #[inline]
    fn has_too_many_messages(self) -> bool {
        self.one_way_count >= PAUSE_ONE_WAY_COUNT || self.count >= PAUSE_COUNT
    }

    #[inline]
    fn excess(self) -> usize {
        self.bytes.saturating_sub(GUARANTEED_BYTES)
    }
}

/// The limits for the loads of a node's handlers, which share the memory for their excess.
pub(super) struct LoadLimits {
    total_excess: AtomicUsize,
    /// The value of the setting of this name.
    total_queue_bytes: usize,
}

impl LoadLimits {
    pub(super) fn new(total_queue_bytes: usize) -> Self {
        Self { total_excess: AtomicUsize::new(0), total_queue_bytes }
    }

    /// Records that the load of one handler has changed.
    #[inline]
    pub(super) fn note(&self, before: Load, after: Load) {
        if before.bytes > GUARANTEED_BYTES || after.bytes > GUARANTEED_BYTES {
            // If the load has shrunk, both the difference and the addition wrap around, which subtracts.
            let change = after.excess().wrapping_sub(before.excess());
            self.total_excess.fetch_add(change, Relaxed);
        }
    }

    pub(super) fn is_full(&self, load: Load) -> bool {
        load.has_too_many_messages() || load.bytes >= self.pause_bytes(load)
    }

    pub(super) fn is_half_free(&self, load: Load) -> bool {
        load.one_way_count <= PAUSE_ONE_WAY_COUNT / 2
            && load.count <= PAUSE_COUNT / 2
            && load.bytes <= self.pause_bytes(load) / 2
    }

    /// Returns whether a message of `len` bytes stays within the hard limits.
    pub(super) fn has_room(&self, load: Load, len: usize) -> bool {
        let excess = Load { bytes: load.bytes + len, ..load }.excess();
        let halves = |count: usize| (self.total_queue_bytes / 2).saturating_mul(count);

        load.count < MAX_COUNT
            && excess <= halves(HALVES_FOR_ONE_HANDLER)
            && excess + self.excess_of_others(load) <= halves(HALVES_FOR_ALL_HANDLERS)
    }

    /// Returns the size at which a handler is full. Each handler gets half of what the other handlers have left, so
    /// that a stuck handler does not limit them to their guaranteed size.
    fn pause_bytes(&self, load: Load) -> usize {
        let available = self.total_queue_bytes.saturating_sub(self.excess_of_others(load));
        GUARANTEED_BYTES + available / 2
    }

    fn excess_of_others(&self, load: Load) -> usize {
        self.total_excess.load(Relaxed).saturating_sub(load.excess())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_excess(excess: usize) -> Load {
        Load { bytes: GUARANTEED_BYTES + excess, ..Load::default() }
    }

    #[test]
    fn handler_is_full_at_either_count_and_resumes_at_half() {
        let limits = LoadLimits::new(100);
        let one_way = |count| Load { count, one_way_count: count, bytes: 0 };
        assert_eq!([1023, 1024].map(|count| limits.is_full(one_way(count))), [false, true]);
        assert_eq!([512, 513].map(|count| limits.is_half_free(one_way(count))), [true, false]);

        let requests = |count| Load { count, ..Load::default() };
        assert_eq!([16_383, 16_384].map(|count| limits.is_full(requests(count))), [false, true]);
        assert_eq!([8192, 8193].map(|count| limits.is_half_free(requests(count))), [true, false]);
        assert_eq!([65_535, 65_536].map(|count| limits.has_room(requests(count), 0)), [true, false]);
    }

    #[test]
    fn handler_gets_half_of_the_bytes_that_the_others_have_left() {
        for (others, allowed) in [(0, 50), (50, 25), (100, 0)] {
            let is_full = |excess: isize| {
                let limits = LoadLimits::new(100);
                let load = Load { bytes: GUARANTEED_BYTES.saturating_add_signed(excess), ..Load::default() };
                limits.note(Load::default(), with_excess(others));
                limits.note(Load::default(), load);
                limits.is_full(load)
            };
            assert_eq!([allowed - 1, allowed].map(is_full), [false, true], "beside {others}");
        }
    }

    #[test]
    fn one_handler_cannot_use_up_the_hard_limit_of_all_handlers() {
        let limits = LoadLimits::new(100);
        assert_eq!([450, 451].map(|more| limits.has_room(with_excess(0), more)), [true, false]);

        limits.note(Load::default(), with_excess(450));
        assert_eq!([250, 251].map(|more| limits.has_room(with_excess(0), more)), [true, false]);
    }
}
