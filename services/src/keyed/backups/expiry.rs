//! Removes the states whose lifetime has ended.

use std::time::Instant;

use actix_memberlist::internal::let_waiters_lock;

use super::store::Copies;
use crate::placement::hashing::{SLOTS, Slot};

/// The number of states that are checked for expiry before the node's thread may use the store.
const MAX_CHECKED_PER_LOCK: usize = 8192;

impl Copies {
    /// Removes the expired states of the owned slots for which `may_expire` returns `true`.
    pub(crate) fn expire(&self, may_expire: impl Fn(Slot) -> bool, now: Instant) {
        let mut store = self.lock();
        if !store.may_expire(now) {
            return;
        }

        let mut checked = 0;
        for slot in (0..SLOTS).filter(|slot| may_expire(*slot)) {
            checked += store.expire(slot, now);
            if checked >= MAX_CHECKED_PER_LOCK {
                drop(store);
                let_waiters_lock();
                store = self.lock();
                checked = 0;
            }
        }
    }
}
