//! Limits the results that wait on a host because the links to their callers are full.

use std::sync::Mutex;

use actix_memberlist::NodeId;
use actix_memberlist::internal::{SortedMap, lock};
use crossbeam_utils::atomic::AtomicCell;

/// A caller with this many bytes of unsent results is behind. The host refuses its further requests, and the caller
/// retries them.
const BEHIND_BYTES: usize = 16 << 20;

/// The limit for one caller. It is high because the requests have been accepted, and their actors have done the work.
const MAX_BYTES: usize = 1 << 30;

#[derive(Default)]
pub(crate) struct UnsentAnswers {
    /// The sum of the bytes in `by_caller`. While it is low, requests need not take the lock.
    total: AtomicCell<usize>,
    by_caller: Mutex<SortedMap<NodeId, usize>>,
}

impl UnsentAnswers {
    pub(super) fn is_behind(&self, caller: &NodeId) -> bool {
        if self.total.load() < BEHIND_BYTES {
            return false;
        }
        lock(&self.by_caller).get(caller).is_some_and(|bytes| *bytes >= BEHIND_BYTES)
    }

    /// Counts a result that waits for `caller`. Returns `false` instead if the caller has reached its limit.
    pub(super) fn reserve(&self, caller: &NodeId, bytes: usize) -> bool {
        let mut by_caller = lock(&self.by_caller);
        let used = by_caller.entry(caller.clone()).or_default();
        if *used >= MAX_BYTES {
            return false;
        }

        *used += bytes;
        self.total.fetch_add(bytes);
        true
    }

    pub(super) fn release(&self, caller: &NodeId, bytes: usize) {
        let mut by_caller = lock(&self.by_caller);
        match by_caller.get_mut(caller) {
            Some(used) if *used > bytes => *used -= bytes,
            _ => {
                by_caller.remove(caller);
            }
        }
        self.total.fetch_sub(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_apply_to_each_caller_separately() {
        let [slow, other] = ["slow", "other"].map(|name| NodeId::new(name, 1));
        let unsent = UnsentAnswers::default();
        assert!(unsent.reserve(&slow, BEHIND_BYTES - 1) && !unsent.is_behind(&slow));
        assert!(unsent.reserve(&slow, 1) && unsent.is_behind(&slow));

        assert!(unsent.reserve(&slow, MAX_BYTES - BEHIND_BYTES - 1));
        assert_eq!([&slow, &slow, &other].map(|caller| unsent.reserve(caller, 1)), [true, false, true]);
        assert!(!unsent.is_behind(&other));

        unsent.release(&slow, MAX_BYTES);
        assert_eq!((unsent.total.load(), lock(&unsent.by_caller).len()), (1, 1));
    }
}
