//! A node's copies of the slots of one name. A copy holds the states of the slot's actors. The node either owns a slot
//! and changes its copy, or holds the copy as a backup.
//!
//! When a new owner claims a slot with a higher epoch, the previous owner is *deposed*.
//!
//! `writes` has the changes that local actors make, `outbox` the updates that protect those changes, and `serving` the
//! responses to other nodes.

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
pub(crate) type Responses = SmallVec<(Caller, Outcome), 1>;

/// The store, shared between the node's thread, the host and its actors.
pub(crate) struct SharedStore {
    store: Mutex<Store>,
    /// Wakes the host when it has something to send.
    pub(crate) has_work: Notify,
}

impl SharedStore {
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
            claimed_by_peers: Vec::new(),
            safe_responses: Vec::new(),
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

impl Drop for SharedStore {
    /// The last reference often belongs to a task on the node's thread.
    fn drop(&mut self) {
        let mut store = self.lock();
        for slot in 0..SLOTS {
            store.take_copy(slot);
        }
        Self::unlock(store);
    }
}

/// The limits of a store.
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
    /// The descriptions of the state types, which the entries share.
    formats: Vec<Arc<Format>>,
    /// The slots with changes that have not been sent.
    pub(crate) changed: Vec<Slot>,
    /// The slots that another owner has claimed since the host last looked.
    pub(crate) claimed_by_peers: Vec<Slot>,
    /// The responses that the host may send now.
    pub(crate) safe_responses: Vec<(Caller, Outcome)>,
    /// The copies that were dropped, and whose memory is freed once the store is unlocked.
    garbage: Vec<SlotCopy>,
    /// Whether the host may be cut off from most other hosts. Its changes then lose in a merge.
    pub(crate) is_in_minority: bool,
    /// When a new owner last claimed slots from this store.
    pub(super) last_claim: Option<Instant>,
}

#[derive(Default)]
struct StoredSlot {
    /// The highest epoch that the store has seen. The store refuses the updates of lower epochs.
    promised: Epoch,
    copy: SlotCopy,
    /// The history that an owner last reported as safe elsewhere. It shows a later owner what to expect.
    retired: History,
    /// Set if this node has written the copy as the slot's owner.
    ownership: Option<SlotOwnership>,
    /// The responses that wait for a backup, oldest first.
    held: Vec<HeldResponse>,
}

struct HeldResponse {
    /// The latest change that the response may reveal.
    version: Version,
    caller: Caller,
    outcome: Outcome,
}

/// This node's ownership of a slot's copy, during one epoch.
#[derive(Default)]
struct SlotOwnership {
    /// The sequence number of the last change that has a backup, or that needed none. `None` until the epoch's first
    /// backup.
    acknowledged: Option<u64>,
    /// The confirmed history of the previous ownership, if this ownership has only continued that one.
    inherited: Option<History>,
    protection: Protection,
    /// Whether another owner has claimed the slot. No further change is acknowledged.
    is_deposed: bool,
    /// Whether the slot is listed in [`Store::changed`].
    is_marked: bool,
    /// The stores that have dropped their copies since the backup was last replaced.
    retired_stores: Vec<HostId>,
    /// When the states are next checked for expiry, or `None` if a check is due.
    next_expiry: Option<Instant>,
}

/// Whether an owned slot has a backup.
#[derive(Default)]
enum Protection {
    /// Responses wait until a backup is found.
    #[default]
    Wanted,
    /// No other store can hold a backup, so responses do not wait.
    Alone,
    Backup {
        store: HostId,
        /// The sequence number of the last change that was sent.
        sent: u64,
        /// The keys that have changed since then.
        unsent: Vec<Arc<str>>,
        /// Whether the store has confirmed that it has the whole slot.
        is_complete: bool,
    },
}

impl SlotOwnership {
    fn has_backup_on(&self, id: &HostId) -> bool {
        matches!(&self.protection, Protection::Backup { store, .. } if store == id)
    }
}

impl StoredSlot {
    fn active_ownership(&self) -> Option<&SlotOwnership> {
        self.ownership.as_ref().filter(|ownership| !ownership.is_deposed)
    }

    fn protection(&self) -> Option<&Protection> {
        self.ownership.as_ref().map(|ownership| &ownership.protection)
    }

    /// Returns the part of the copy's history on which callers may rely.
    fn confirmed(&self) -> History {
        match &self.ownership {
            Some(SlotOwnership { acknowledged: None, inherited: Some(history), .. }) => history.clone(),
            Some(ownership) => self.copy.history.up_to(ownership.acknowledged),
            None => self.copy.history.clone(),
        }
    }

    /// Returns whether a change is part of this node's own copy and of its backup.
    fn is_acknowledged(&self, version: Version) -> bool {
        let Some(SlotOwnership { acknowledged: Some(acknowledged), .. }) = self.ownership else {
            return false;
        };
        let history = &self.copy.history;
        if version.epoch == history.last().epoch {
            version.sequence <= acknowledged
        } else {
            // The first backup of this epoch has included all earlier epochs.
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
        self.stored(slot).active_ownership().is_some()
    }

    pub(crate) fn has_copy(&self, slot: Slot) -> bool {
        !self.stored(slot).copy.history.is_empty()
    }

    pub(super) fn changed_states(&self, slot: Slot) -> usize {
        self.stored(slot).copy.usage().changed.states
    }

    pub(crate) fn has_states(&self, slot: Slot) -> bool {
        self.stored(slot).copy.bytes() > 0
    }

    pub(crate) fn is_acknowledged(&self, slot: Slot, version: Version) -> bool {
        self.stored(slot).is_acknowledged(version)
    }

    fn stored(&self, slot: Slot) -> &StoredSlot {
        &self.slots[usize::from(slot)]
    }

    fn stored_mut(&mut self, slot: Slot) -> &mut StoredSlot {
        &mut self.slots[usize::from(slot)]
    }

    /// Changes a copy, and keeps the totals up to date.
    fn edit<T>(&mut self, slot: Slot, edit: impl FnOnce(&mut SlotCopy) -> T) -> T {
        let copy = &mut self.slots[usize::from(slot)].copy;
        let old_usage = copy.usage();
        let result = edit(copy);
        self.usage.replace(old_usage, copy.usage());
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
        self.stored(slot).copy.entries().get(key)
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

    /// Begins an epoch with the merged `copies`, and with the local copy if `keeps_local_copy`. `is_lost` means that
    /// the slot's latest copies are gone. Returns the number of states that lost a conflict.
    pub(super) fn take_over(
        &mut self,
        slot: Slot,
        epoch: Epoch,
        keeps_local_copy: bool,
        copies: Vec<SlotCopy>,
        is_lost: bool,
        now: Instant,
    ) -> usize {
        let previous_history = self.stored(slot).copy.history.clone();
        // A new epoch alone must not confirm the changes that never got a backup.
        let only_continues = keeps_local_copy && copies.is_empty();
        let inherited = only_continues.then(|| self.stored(slot).confirmed());

        let expired_before = now.checked_sub(self.budget.lifetime);
        let mut conflicts = 0;
        self.edit(slot, |local| {
            if !keeps_local_copy {
                *local = SlotCopy::default();
            }
            for copy in copies {
                conflicts += local.merge(copy, expired_before);
            }
            local.history.begin(epoch);
            if is_lost {
                local.lost_at = local.lost_at.max(Some(now));
            }
        });

        let StoredSlot { copy, retired, ownership, held, .. } = self.stored_mut(slot);
        *ownership = Some(SlotOwnership { inherited, ..SlotOwnership::default() });
        *retired = History::default();
        // A held response is dropped if the new copy may lack its change. Its caller then gets an unknown outcome.
        if conflicts == 0 {
            held.retain(|response| copy.history.includes_from(&previous_history, response.version));
        } else {
            // A merged history also includes the changes that have lost, so any response may reveal a lost change.
            held.clear();
        }
        conflicts
    }

    /// Ends this node's ownership of the slot, and notes that for the host.
    fn depose(&mut self, slot: Slot) {
        if let Some(ownership) = &mut self.stored_mut(slot).ownership
            && !ownership.is_deposed
        {
            ownership.is_deposed = true;
            ownership.protection = Protection::Wanted;
            self.claimed_by_peers.push(slot);
        }
    }

    /// Drops the copy of a slot for good, for example because a host without a store has taken over the slot.
    /// Returns the number of its changed states.
    pub(crate) fn discard(&mut self, slot: Slot) -> usize {
        self.depose(slot);
        let states = self.changed_states(slot);
        let mut history = self.take_copy(slot);
        // The higher version marks the slot's other copy as outdated.
        history.advance();

        let stored = self.stored_mut(slot);
        stored.retired = history;
        stored.ownership = None;
        stored.held = Vec::new();
        states
    }

    /// Drops the states that only this node has, because the node is about to stop. Returns their number.
    pub(crate) fn discard_unique(&mut self) -> usize {
        let mut states = 0;
        for slot in 0..SLOTS {
            let is_alone = matches!(self.stored(slot).protection(), Some(Protection::Alone));
            if is_alone && self.owns(slot) && self.has_states(slot) {
                states += self.discard(slot);
            }
        }
        states
    }

    /// Forgets the actors and the requests of a host that has stopped. The copies stay for the next owners.
    pub(crate) fn forget_host(&mut self) {
        for slot in 0..SLOTS {
            self.edit(slot, SlotCopy::detach_actors);
            self.stored_mut(slot).held.clear();
        }
        self.reserved.clear();
    }
}
