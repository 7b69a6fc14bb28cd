//! Releases a slot although some of its actors are still busy.
//!
//! The previous owner lists the busy keys in its release, and keeps running their actors, which are then called
//! *stragglers*. The new owner serves the slot's other keys. It collects the stragglers' states, and serves each of the
//! busy keys when the previous owner no longer lists it. The list moves with the slot.
//!
//! The new owner redirects the requests for a busy key to its straggler, which still begins some of them
//! (`activation::late_requests`). All other requests are retried until the straggler has stopped. A host that takes
//! over after a partition without fencing waits for whole slots.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use self::awaited::AwaitedKeys;
use self::stragglers::Stragglers;
use super::slot::Phase;
use super::slots::Slots;
use crate::placement::hashing::{HostId, Slot};

pub(crate) mod awaited;
pub(crate) mod late_state;
mod stragglers;

/// How long a slot waits for its actors before it is released without the busy ones.
pub(crate) const DRAIN_TIME: Duration = Duration::from_millis(50);

/// A key together with its slot. In a sorted map, the keys of one slot are then adjacent.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SlotKey {
    pub(crate) slot: Slot,
    pub(crate) key: Arc<str>,
}

#[derive(Default)]
pub(crate) struct BusyKeys {
    pub(crate) stragglers: Stragglers,
    pub(crate) awaited: AwaitedKeys,
}

impl BusyKeys {
    pub(crate) fn is_empty(&self) -> bool {
        self.stragglers.is_empty() && self.awaited.is_empty()
    }

    /// Returns the host on which a key is still busy.
    pub(crate) fn host_of<'h>(&'h self, slot: Slot, key: &str, local_host: &'h HostId) -> Option<&'h HostId> {
        if self.is_empty() {
            return None;
        }
        let key = SlotKey { slot, key: key.into() };
        if self.stragglers.contains(&key) { Some(local_host) } else { self.awaited.host_of(&key) }
    }

    pub(crate) fn has_any_in(&self, slot: Slot) -> bool {
        if self.is_empty() {
            return false;
        }
        self.awaited.of_slot(slot).next().is_some() || self.stragglers.of_slot(slot).next().is_some()
    }

    /// Returns the busy keys of a slot, each with the host of its actor.
    pub(crate) fn of_slot(
        &self,
        slot: Slot,
        local_host: &HostId,
    ) -> impl Iterator<Item = (Arc<str>, HostId)> {
        let remote = self.awaited.of_slot(slot);
        let local = self.stragglers.of_slot(slot).map(|key| (key.clone(), local_host.clone()));
        remote.chain(local)
    }

    /// Makes this host wait for its own stragglers in the slots that have returned to it.
    pub(crate) fn await_returned(&mut self, slots: &Slots) {
        let returned = self.stragglers.keys().filter(|key| slots.phase(key.slot) != Phase::Elsewhere);
        for key in returned {
            // No lease store version ends this wait.
            self.awaited.wait_for(key.clone(), slots.local_host.clone(), u64::MAX);
        }
    }
}

/// Returns the entries of `map` that belong to `slot`.
fn of_slot<T>(map: &BTreeMap<SlotKey, T>, slot: Slot) -> impl Iterator<Item = (&Arc<str>, &T)> {
    let lowest_key = SlotKey { slot, key: Arc::default() };
    map.range(lowest_key..)
        .take_while(move |(slot_key, _)| slot_key.slot == slot)
        .map(|(slot_key, value)| (&slot_key.key, value))
}
