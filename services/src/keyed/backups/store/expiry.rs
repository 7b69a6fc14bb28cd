//! Removes the kept states that have had no request within their lifetime. Only the owner of a slot does that, and the
//! backup receives the removals like any other change.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_memberlist::internal::let_waiters_lock;

use super::{SharedStore, Store, StoredSlot};
use crate::keyed::backups::copy::Entry;
use crate::placement::hashing::{SLOTS, Slot};
use crate::placement::stores::ListedStore;

/// The number of states that are checked for expiry before the node's thread may use the store.
const MAX_CHECKED_PER_LOCK: usize = 8192;

/// The minimum time between two scans of one slot.
const MIN_EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of scans of one slot within one lifetime.
const MAX_SCANS_PER_LIFETIME: u32 = 256;

/// Requests that change nothing update a state's age only after this fraction of the idle timeout, so that they cause
/// almost no traffic. States expire later by this fraction of their lifetime, and therefore never too early.
pub(crate) const AGE_DIVISOR: u32 = 16;

impl SharedStore {
    /// Removes the expired states of the owned slots for which `may_expire` returns `true`.
    pub(crate) fn expire(&self, may_expire: impl Fn(Slot) -> bool, now: Instant) {
        let mut store = self.lock();
        store.update_lifetime(now);
        if !store.may_expire(now) {
            return;
        }

        let mut checked_states = 0;
        for slot in (0..SLOTS).filter(|slot| may_expire(*slot)) {
            checked_states += store.expire(slot, now);
            if checked_states >= MAX_CHECKED_PER_LOCK {
                drop(store);
                let_waiters_lock();
                store = self.lock();
                checked_states = 0;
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
            // The scans were scheduled for the longer lifetime.
            for ownership in self.slots.iter_mut().filter_map(|slot| slot.ownership.as_mut()) {
                ownership.next_expiry = None;
            }
        }
        self.budget.lifetime = lifetime;
    }

    /// Updates the age of a state, unless it is precise enough.
    pub(super) fn touch(&mut self, slot: Slot, key: &Arc<str>, last_request: Instant) {
        let Some(old) = self.entry(slot, key) else { return };
        if last_request > old.last_request + self.budget.age_precision {
            let entry = Entry { last_request, ..old.clone() };
            self.record(slot, key, |_| Some(entry));
        }
    }

    /// Removes the states without an actor that have had no request within their lifetime. Returns the
    /// number of states that were checked.
    fn expire(&mut self, slot: Slot, now: Instant) -> usize {
        let lifetime = self.budget.lifetime + self.budget.lifetime / AGE_DIVISOR;
        let StoredSlot { copy, ownership: Some(ownership), .. } = self.stored_mut(slot) else { return 0 };
        let is_due = ownership.next_expiry.is_none_or(|due| due <= now);
        if ownership.is_deposed || !is_due || copy.bytes() == 0 {
            return 0;
        }

        let mut expired_keys = Vec::new();
        let mut next_expiry = now + lifetime;
        for (key, entry) in copy.entries() {
            let expiry = entry.last_request + lifetime;
            if expiry <= now && !entry.has_actor() {
                expired_keys.push(key.clone());
            } else {
                next_expiry = next_expiry.min(expiry);
            }
        }
        let earliest_scan = now + MIN_EXPIRY_INTERVAL.max(lifetime / MAX_SCANS_PER_LIFETIME);
        ownership.next_expiry = Some(next_expiry.max(earliest_scan));

        let checked_states = copy.entries().len();
        for key in &expired_keys {
            self.record_removal(slot, key);
        }
        checked_states
    }
}
