//! Removes the states whose lifetime has ended.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_memberlist::internal::let_waiters_lock;

use super::{Copies, Store, StoredSlot};
use crate::keyed::backups::copy::Entry;
use crate::keyed::saved_state::MIN_EXPIRY_INTERVAL;
use crate::placement::hashing::{SLOTS, Slot};
use crate::placement::stores::ListedStore;

/// The number of states that are checked for expiry before the node's thread may use the store.
const MAX_CHECKED_PER_LOCK: usize = 8192;

/// Requests that change nothing update a state's age only after this fraction of the idle timeout, so that they cause
/// almost no traffic. States expire later by this fraction of their lifetime, and therefore never too early.
pub(crate) const AGE_DIVISOR: u32 = 16;

impl Copies {
    /// Removes the expired states of the owned slots for which `may_expire` returns `true`.
    pub(crate) fn expire(&self, may_expire: impl Fn(Slot) -> bool, now: Instant) {
        let mut store = self.lock();
        store.update_lifetime(now);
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

impl Store {
    pub(crate) fn lifetime(&self) -> Duration {
        self.budget.lifetime
    }

    pub(crate) fn follow_lifetimes(&mut self, stores: &[ListedStore], now: Instant) {
        self.lifetimes.follow(stores, now);
        self.update_lifetime(now);
    }

    fn update_lifetime(&mut self, now: Instant) {
        let lifetime = self.lifetimes.longest(now);
        if lifetime < self.budget.lifetime {
            self.slots
                .iter_mut()
                .flat_map(|slot| &mut slot.tenure)
                .for_each(|tenure| tenure.next_expiry = None);
        }
        self.budget.lifetime = lifetime;
    }

    /// Updates the age of a state, unless it is precise enough.
    pub(super) fn touch(&mut self, slot: Slot, key: &Arc<str>, last_request: Instant) {
        let precision = self.budget.age_precision;
        if let Some(old) = self.entry(slot, key).filter(|old| last_request > old.last_request + precision) {
            let entry = Entry { last_request, ..old.clone() };
            self.record(slot, key, |_| Some(entry));
        }
    }

    /// Removes the states without an actor that have had no request within their lifetime. Returns the
    /// number of states that were checked.
    fn expire(&mut self, slot: Slot, now: Instant) -> usize {
        let lifetime = self.budget.lifetime + self.budget.lifetime / AGE_DIVISOR;
        let StoredSlot { copy, tenure: Some(tenure), .. } = self.at_mut(slot) else { return 0 };
        if tenure.is_deposed || tenure.next_expiry.is_some_and(|at| now < at) || copy.bytes() == 0 {
            return 0;
        }

        let mut expired = Vec::new();
        let mut next = now + lifetime;
        for (key, entry) in copy.entries() {
            if entry.last_request + lifetime <= now && !entry.has_actor() {
                expired.push(key.clone());
            } else {
                next = next.min(entry.last_request + lifetime);
            }
        }
        tenure.next_expiry = Some(next.max(now + MIN_EXPIRY_INTERVAL.max(lifetime / 256)));
        let checked = copy.entries().len();
        expired.iter().for_each(|key| self.record(slot, key, |_| None));
        checked
    }
}
