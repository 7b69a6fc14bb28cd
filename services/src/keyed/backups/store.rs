//! A node's copies of the slots of one name. `writes` has the changes that local actors make, `outbox` the
//! updates that protect those changes, and `serving` the responses to other nodes.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use actix_memberlist::internal::{drop_in_background, lock};
use smallvec::SmallVec;
use tokio::sync::Notify;

use self::lifetimes::Lifetimes;
use self::summary::Summary;
use super::copy::{Entry, SlotCopy, Usage};
use super::history::{Epoch, History, Version};
use crate::keyed::clock::before;
use crate::keyed::routing::messages::Outcome;
use crate::keyed::routing::queue::Caller;
use crate::keyed::saved_state::Format;
use crate::keyed::slot_table::SlotTable;
use crate::placement::hashing::{HostId, SLOTS, Slot};

pub(crate) mod expiry;
mod lifetimes;
pub(crate) mod limits;
pub(crate) mod outbox;
mod serving;
mod summary;
pub(crate) mod writes;

/// The number of state types for which the entries share one description.
const MAX_FORMATS: usize = 64;

/// Outcomes that must not be sent until the changes before them have a backup.
pub(crate) type Responses = SmallVec<[(Caller, Outcome); 1]>;

/// The store, shared between the node's thread, the host and its actors.
pub(crate) struct Copies {
    store: Mutex<Store>,
    /// Wakes the host when it has something to send.
    pub(crate) has_work: Notify,
}

impl Copies {
    pub(super) fn new(budget: Budget) -> Self {
        let store = Store {
            slots: SlotTable::new(SLOTS),
            budget,
            lifetimes: Lifetimes::new(budget.lifetime),
            usage: Usage::default(),
            evictions: 0,
            reserved: BTreeSet::new(),
            formats: Vec::new(),
            changed: Vec::new(),
            deposed: Vec::new(),
            released: Vec::new(),
            garbage: Vec::new(),
            is_in_minority: false,
            last_claim: None,
        };
        Self { store: Mutex::new(store), has_work: Notify::new() }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Store> {
        lock(&self.store)
    }

    /// Unlocks the store, and frees the copies that it has dropped.
    pub(crate) fn unlock(mut store: MutexGuard<'_, Store>) {
        let garbage = std::mem::take(&mut store.garbage);
        drop(store);
        let states = garbage.iter().map(|copy| copy.entries().len()).sum();
        drop_in_background(garbage, states);
    }
}

impl Drop for Copies {
    /// The last reference often belongs to a task on the node's thread.
    fn drop(&mut self) {
        let mut store = self.lock();
        (0..SLOTS).for_each(|slot| drop(store.take_copy(slot)));
        Self::unlock(store);
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Budget {
    /// New keys are refused at this number of states, including backups. `max_bytes` is the same for their size.
    pub(crate) max_keys: usize,
    pub(crate) max_bytes: usize,
    /// The limit for one slot, which must fit into one message.
    pub(crate) max_slot_bytes: usize,
    /// The longest lifetime among the live hosts.
    pub(crate) lifetime: Duration,
    /// The time after which a request that changes nothing updates a state's age.
    pub(crate) age_precision: Duration,
}

pub(crate) struct Store {
    slots: SlotTable<StoredSlot, Summary>,
    budget: Budget,
    lifetimes: Lifetimes,
    /// The states in all copies.
    usage: Usage,
    /// The number of evicted states that the host has not reported yet.
    pub(crate) evictions: u64,
    /// The new keys whose actors have not saved a state yet.
    reserved: BTreeSet<Arc<str>>,
    formats: Vec<Arc<Format>>,
    /// The slots with changes that have not been sent.
    pub(crate) changed: Vec<Slot>,
    /// The slots that another owner has claimed since the host last looked.
    pub(crate) deposed: Vec<Slot>,
    /// The responses that the host may send now.
    pub(crate) released: Vec<(Caller, Outcome)>,
    /// The copies that were dropped, and whose memory is freed once the store is unlocked.
    garbage: Vec<SlotCopy>,
    pub(crate) is_in_minority: bool,
    /// When a new owner last claimed slots from this store.
    pub(super) last_claim: Option<Instant>,
}

#[derive(Default)]
struct StoredSlot {
    promised: Epoch,
    copy: SlotCopy,
    /// The history that an owner last reported as safe elsewhere. It shows a later owner what to expect.
    retired: History,
    /// Set if this node has written the copy as the slot's owner.
    tenure: Option<Tenure>,
    /// The responses that wait for a backup, each with the version that it may reveal.
    held: Vec<(Version, Caller, Outcome)>,
}

/// This node's ownership of a slot's copy, during one epoch.
#[derive(Default)]
struct Tenure {
    /// The last change that has a backup, or that needed none. `None` until the epoch's first backup.
    acknowledged: Option<u64>,
    /// The confirmed history of the previous tenure, if this tenure has only continued that one.
    inherited: Option<History>,
    protection: Protection,
    /// Whether another owner has claimed the slot. No further change is acknowledged.
    is_deposed: bool,
    /// Whether the slot is listed in [`Store::changed`].
    is_changed: bool,
    /// The stores that have dropped their copies since the backup was last replaced.
    informed: Vec<HostId>,
    next_expiry: Option<Instant>,
}

#[derive(Default)]
enum Protection {
    /// Responses wait until a backup is found.
    #[default]
    Wanted,
    /// No other store can hold a backup, so responses do not wait.
    Alone,
    /// The states were handed to a host without a store, and the copy is empty.
    Exported,
    Backup {
        store: HostId,
        /// The last change that was sent, and the keys that have changed since.
        sent: u64,
        unsent: Vec<Arc<str>>,
        /// Whether the store has confirmed that it has the whole slot.
        is_complete: bool,
    },
}

impl StoredSlot {
    fn active_tenure(&self) -> Option<&Tenure> {
        self.tenure.as_ref().filter(|tenure| !tenure.is_deposed)
    }

    fn confirmed(&self) -> History {
        match &self.tenure {
            Some(Tenure { acknowledged: None, inherited: Some(history), .. }) => history.clone(),
            Some(tenure) => self.copy.history.up_to(tenure.acknowledged),
            None => self.copy.history.clone(),
        }
    }

    /// Returns whether a change is part of this node's own copy and of its backup.
    fn is_acknowledged(&self, version: Version) -> bool {
        let Some(acknowledged) = self.tenure.as_ref().and_then(|tenure| tenure.acknowledged) else {
            return false;
        };
        let history = &self.copy.history;
        if version.epoch == history.last().epoch {
            version.sequence <= acknowledged
        } else {
            history.includes(version)
        }
    }
}

impl Store {
    /// Returns the number of states in all copies.
    pub(crate) fn len(&self) -> usize {
        self.usage.total().states
    }

    pub(crate) fn max_slot_bytes(&self) -> usize {
        self.budget.max_slot_bytes
    }

    /// Returns whether this node has the slot's latest copy, and may change it.
    pub(crate) fn owns(&self, slot: Slot) -> bool {
        self.at(slot).active_tenure().is_some()
    }

    pub(crate) fn has_copy(&self, slot: Slot) -> bool {
        !self.at(slot).copy.history.is_empty()
    }

    pub(super) fn changed_states(&self, slot: Slot) -> usize {
        self.at(slot).copy.usage().changed.states
    }

    pub(crate) fn has_states(&self, slot: Slot) -> bool {
        self.at(slot).copy.bytes() > 0
    }

    pub(crate) fn is_acknowledged(&self, slot: Slot, version: Version) -> bool {
        self.at(slot).is_acknowledged(version)
    }

    fn at(&self, slot: Slot) -> &StoredSlot {
        &self.slots[usize::from(slot)]
    }

    fn at_mut(&mut self, slot: Slot) -> &mut StoredSlot {
        &mut self.slots[usize::from(slot)]
    }

    /// Changes a copy, and keeps the totals up to date.
    fn edit<T>(&mut self, slot: Slot, edit: impl FnOnce(&mut SlotCopy) -> T) -> T {
        let copy = &mut self.slots[usize::from(slot)].copy;
        let before = copy.usage();
        let result = edit(copy);
        self.usage.replace(before, copy.usage());
        result
    }

    /// Empties a slot's copy, and returns its history.
    fn take_copy(&mut self, slot: Slot) -> History {
        let mut copy = self.edit(slot, std::mem::take);
        let history = std::mem::take(&mut copy.history);
        if !copy.entries().is_empty() {
            self.garbage.push(copy);
        }
        history
    }

    fn entry(&self, slot: Slot, key: &str) -> Option<&Entry> {
        self.at(slot).copy.entries().get(key)
    }

    /// Returns an equal format that the existing entries already share.
    fn intern(&mut self, format: Arc<Format>) -> Arc<Format> {
        if let Some(known) = self.formats.iter().find(|known| **known == format) {
            return known.clone();
        }
        if self.formats.len() < MAX_FORMATS {
            self.formats.push(format.clone());
        }
        format
    }

    /// Begins an epoch with the merged `copies`, and with the local copy if `keeps_own`. Returns the number of
    /// states that lost a conflict.
    pub(super) fn take_over(
        &mut self,
        slot: Slot,
        epoch: Epoch,
        keeps_own: bool,
        copies: Vec<SlotCopy>,
        is_lost: bool,
        now: Instant,
    ) -> usize {
        let previous = self.at(slot).copy.history.clone();
        let expired_before = before(now, self.budget.lifetime);
        // A new epoch alone must not confirm the changes that never got a backup.
        let inherited = (keeps_own && copies.is_empty()).then(|| self.at(slot).confirmed());
        let conflicts = self.edit(slot, |own| {
            if !keeps_own {
                *own = SlotCopy::default();
            }
            let conflicts = copies.into_iter().map(|copy| own.merge(copy, expired_before)).sum();
            own.history.begin(epoch);
            own.lost_at = own.lost_at.max(is_lost.then_some(now));
            conflicts
        });
        let StoredSlot { copy, retired, tenure, held, .. } = self.at_mut(slot);
        *tenure = Some(Tenure { inherited, ..Tenure::default() });
        *retired = History::default();
        // A merged history also includes the changes that have lost their conflicts.
        held.retain(|(version, ..)| conflicts == 0 && copy.history.includes_from(&previous, *version));
        conflicts
    }

    fn depose(&mut self, slot: Slot) {
        if let Some(tenure) = self.at_mut(slot).tenure.as_mut().filter(|tenure| !tenure.is_deposed) {
            (tenure.is_deposed, tenure.protection) = (true, Protection::Wanted);
            self.deposed.push(slot);
        }
    }

    /// Drops the copy of a slot that a host without a store has taken over. Returns the number of its changed states.
    pub(crate) fn discard(&mut self, slot: Slot) -> usize {
        self.depose(slot);
        let states = self.changed_states(slot);
        let mut history = self.take_copy(slot);
        // The higher version marks the slot's other copy as outdated.
        history.advance();
        let stored = self.at_mut(slot);
        (stored.retired, stored.tenure, stored.held) = (history, None, Vec::new());
        states
    }

    /// Drops the states that only this node has, because the node is about to stop. Returns their number.
    pub(crate) fn discard_unique(&mut self) -> usize {
        let is_alone = |tenure: &Tenure| matches!(tenure.protection, Protection::Alone);
        let is_unique =
            |slot: &Slot| self.has_states(*slot) && self.at(*slot).active_tenure().is_some_and(is_alone);
        let unique: Vec<_> = (0..SLOTS).filter(is_unique).collect();
        unique.into_iter().map(|slot| self.discard(slot)).sum()
    }

    /// Forgets the actors and the requests of a host that has stopped. The copies stay for the next owners.
    pub(crate) fn forget_host(&mut self) {
        for slot in 0..SLOTS {
            self.edit(slot, SlotCopy::detach_actors);
            self.at_mut(slot).held.clear();
        }
        self.reserved.clear();
    }
}
