//! Manages all slots of a group of keyed actors on one host, by applying placements and handoff messages to
//! them.
//!
//! This module runs no actors. It queues [`SlotAction`]s, which the host then applies to the actors. [`super::slot`]
//! has the state machine of one slot.

use std::collections::BTreeMap;
use std::time::Instant;

use super::messages::Released;
use super::slot::{
    GRACE_PERIOD, Phase, PlacementMode, PreviousOwner, STATE_RETENTION, SlotAction, SlotState,
};
use crate::keyed::key::StopReason;
use crate::keyed::slot_table::SlotTable;
use crate::placement::hashing::{HostId, Slot};
use crate::placement::versions::{Placement, Rule};

/// One host's state for all slots of a group of keyed actors.
pub(crate) struct Slots {
    pub(crate) local_host: HostId,
    pub(crate) mode: PlacementMode,
    rule: Rule,
    /// The version of the most recently applied placement.
    version: u64,
    table: SlotTable<SlotState, Summary>,
    /// The actions that the host has yet to execute.
    actions: Vec<(Slot, SlotAction)>,
    /// Whether this host is waiting for a placement to be applied. This is the case at startup and after
    /// `lose_all`.
    awaits_placement: bool,
    /// The slots that no other host can own, and that open once their states have been recovered from the stores.
    /// `None` if the slots need no recovery.
    recoverable: Option<Vec<Slot>>,
    /// The number of resumable keys that could not be handed off, and that the host has not reported yet.
    pub(crate) dropped_keys: usize,
}

impl Slots {
    pub(crate) fn new(local_host: HostId, mode: PlacementMode, rule: Rule) -> Self {
        Self {
            local_host,
            mode,
            rule,
            version: 0,
            table: SlotTable::new(rule.slots()),
            actions: Vec::new(),
            awaits_placement: true,
            recoverable: None,
            dropped_keys: 0,
        }
    }

    /// Makes [`open_ready`](Self::open_ready) leave the slots for [`take_recoverable`](Self::take_recoverable).
    pub(crate) fn with_recovery(self, needs_recovery: bool) -> Self {
        Self { recoverable: needs_recovery.then(Vec::new), ..self }
    }

    pub(crate) fn phase(&self, slot: Slot) -> Phase {
        self.table[usize::from(slot)].phase
    }

    pub(crate) fn owner(&self, slot: Slot) -> Option<&HostId> {
        self.table[usize::from(slot)].owner.as_ref()
    }

    pub(crate) fn is_used(&self, slot: Slot) -> bool {
        self.table[usize::from(slot)].is_used()
    }

    /// Returns the mutable state of a slot.
    pub(crate) fn state_mut(&mut self, slot: Slot) -> &mut SlotState {
        &mut self.table[usize::from(slot)]
    }

    pub(crate) fn count(&self, phase: Phase) -> usize {
        let summary = self.table.summary(Summary::of);
        match phase {
            Phase::Elsewhere => summary.elsewhere,
            Phase::Waiting => summary.waiting,
            Phase::Open => summary.open,
        }
    }

    /// Returns a number that changes whenever a slot may have changed.
    pub(crate) fn revision(&self) -> u64 {
        self.table.revision()
    }

    fn is_known_as_settled(&self) -> bool {
        self.table.known_summary().is_some_and(|summary| summary.is_settled)
    }

    /// Returns all slots, or an empty slice if all are known to be [settled](SlotState::is_settled). The tick of an
    /// idle host therefore visits no slot.
    fn unless_settled(&self) -> &[SlotState] {
        if self.is_known_as_settled() { &[] } else { &self.table }
    }

    /// Works like [`unless_settled`](Self::unless_settled).
    fn unless_settled_mut(&mut self) -> &mut [SlotState] {
        if self.is_known_as_settled() { &mut [] } else { &mut self.table }
    }

    /// Removes and returns the slot actions queued since the last call. The host must execute them in order.
    pub(crate) fn take_actions(&mut self) -> Vec<(Slot, SlotAction)> {
        std::mem::take(&mut self.actions)
    }

    /// Applies a new placement. Gives up the slots that are now assigned to other hosts, and starts waiting
    /// for the previous owners of newly assigned slots. A host that may not know the previous owners sets
    /// `waits_for_all_hosts`.
    pub(crate) fn apply(
        &mut self,
        version: u64,
        placement: &Placement,
        waits_for_all_hosts: bool,
        now: Instant,
    ) {
        self.awaits_placement = false;
        let owners = placement.owners(self.rule);
        let previous_version = std::mem::replace(&mut self.version, version);

        for (slot, state) in (0..).zip(self.table.iter_mut()) {
            state.owner = owners.current(slot).cloned();
            let is_own = state.owner.as_ref() == Some(&self.local_host);
            let mut other_periods = Vec::new();
            if is_own {
                other_periods.extend(owners.previous(slot).filter(|period| period.host != self.local_host));
            }

            // Another host may have owned the slot in a placement version that this host missed. The slot is then
            // given up and gained again, so that it waits for that host.
            let has_missed_owner = other_periods.iter().any(|period| period.until > previous_version);
            if state.phase != Phase::Elsewhere && (!is_own || has_missed_owner) {
                state.give_up(self.mode, previous_version, now);
                self.actions.push((slot, SlotAction::Stop(StopReason::Moved)));
            }
            if is_own && state.phase == Phase::Elsewhere {
                state.gain(other_periods, waits_for_all_hosts, now);
            }
        }
    }

    /// Applies a new placement version that lists the same hosts as the previous version. This is cheaper
    /// than [`apply`](Self::apply).
    pub(crate) fn renew(&mut self, version: u64, placement: &Placement, now: Instant) {
        if self.awaits_placement {
            let waits_for_all_hosts = false;
            self.apply(version, placement, waits_for_all_hosts, now);
        } else {
            self.version = version;
        }
    }

    /// Gives up all slots immediately, without a handoff.
    pub(crate) fn lose_all(&mut self, now: Instant) {
        self.awaits_placement = true;
        for (slot, state) in (0..).zip(self.table.iter_mut()) {
            state.owner = None;
            if state.phase != Phase::Elsewhere {
                state.give_up(self.mode, self.version, now);
                self.actions.push((slot, SlotAction::Stop(StopReason::Lost)));
            }
        }
    }

    /// Pauses every slot of this host until all other hosts have confirmed that they do not own the slot.
    /// This is needed when peers may have declared this node dead and taken over its slots. Used only in
    /// best-effort placement.
    pub(crate) fn pause_all(&mut self) {
        for (slot, state) in (0..).zip(self.table.iter_mut()) {
            if state.phase != Phase::Elsewhere {
                state.pause();
                self.actions.push((slot, SlotAction::Pause));
            }
        }
    }

    /// Asks newly discovered hosts to release this host's unused slots. A slot is unused if this host has
    /// never run an actor in it. The other hosts may have been serving those slots unnoticed, for example
    /// because this node's first connection attempt failed. Used only in best-effort placement.
    pub(crate) fn reconsider_unused(&mut self, hosts: &[HostId], is_precaution: bool, now: Instant) {
        for state in self.table.iter_mut() {
            state.reconsider_if_unused(hosts, is_precaution, now);
        }
    }

    /// Adds `hosts` as previous owners to some slots. Only the slots that are waiting for a release from all
    /// other hosts are affected. Used only in best-effort placement.
    pub(crate) fn wait_for_all(&mut self, hosts: &[HostId]) {
        let local_host = self.local_host.clone();
        for state in self.unless_settled_mut() {
            state.wait_for_all(hosts.iter().filter(|host| **host != local_host));
        }
    }

    /// Records `host` as a previous owner of `slots`. Called when `host` reports that it has not handed off
    /// those slots yet. Used only in best-effort placement.
    pub(crate) fn wait_for_host(&mut self, host: &HostId, slots: &[Slot], now: Instant) {
        for &slot in slots {
            if let Some(state) = self.table.get_mut(usize::from(slot))
                && state.phase != Phase::Elsewhere
            {
                state.add_previous_owner(host, Some(now + GRACE_PERIOD));
            }
        }
    }

    /// Returns the release requests that this host needs to send, grouped by previous owner. Each request
    /// lists the slots to ask for, with the current `wait_id` of each slot.
    pub(crate) fn release_requests(&self) -> BTreeMap<HostId, BTreeMap<Slot, u64>> {
        let mut requests = BTreeMap::<HostId, BTreeMap<Slot, u64>>::new();
        for (slot, state) in (0..).zip(self.unless_settled()) {
            for owner in &state.previous_owners {
                let wait_ids = requests.entry(owner.period.host.clone()).or_default();
                wait_ids.insert(slot, state.wait_id);
            }
        }
        requests
    }

    /// Stops waiting for the previous owners for which `is_over` returns `true`. These hosts have not
    /// responded, but can no longer be running actors.
    pub(crate) fn forget_previous_owners(&mut self, is_over: impl Fn(&PreviousOwner) -> bool) {
        for state in self.unless_settled_mut().iter_mut().filter(|state| !state.previous_owners.is_empty()) {
            state.previous_owners.retain(|owner| !is_over(owner));
        }
    }

    /// Handles a previous owner's release of a slot. Returns whether the release was applied and can be
    /// acknowledged.
    ///
    /// `wait_id` is the slot's `wait_id` at the time when the release was requested.
    pub(crate) fn receive_release(
        &mut self,
        sender: &HostId,
        Released { slot, mut handoff, given_to }: Released,
        wait_id: u64,
        now: Instant,
    ) -> bool {
        let Some(state) = self.table.get_mut(usize::from(slot)) else { return false };
        let is_awaited = state.wait_id == wait_id && state.phase != Phase::Elsewhere;
        if !is_awaited && !state.must_forward(&handoff) {
            return false;
        }

        state.deduplicate(sender, &mut handoff);
        state.receive_keys(&handoff, now);

        if !is_awaited {
            // The slot has moved on, and this host passes it to its next owner.
            state.receive_late(self.mode, &handoff);
        } else if self.mode == PlacementMode::Fenced {
            state.receive_fenced(sender, &handoff);
        } else {
            let given_to = given_to.filter(|host| *host != self.local_host);
            let action = state.receive_by_view(sender, &handoff, given_to, now);
            if let Some(action) = action {
                self.actions.push((slot, action));
            }
        }
        true
    }

    /// Opens the slots that no other host can still own. If `knows_all_hosts` is false, this host opens only the
    /// slots that were handed off to it.
    pub(crate) fn open_ready(&mut self, knows_all_hosts: bool) {
        let free_slots: Vec<Slot> = (0..)
            .zip(self.unless_settled())
            .filter(|(_, state)| state.is_ready_to_open(knows_all_hosts))
            .map(|(slot, _)| slot)
            .collect();

        // With `keep_state`, the host opens each slot itself, once it has recovered the slot's states.
        if let Some(recoverable) = &mut self.recoverable {
            *recoverable = free_slots;
            return;
        }
        for slot in free_slots {
            self.open(slot);
        }
    }

    /// Removes and returns the slots that only wait for the recovery of their states.
    pub(crate) fn take_recoverable(&mut self) -> Vec<Slot> {
        self.recoverable.as_mut().map_or_default(std::mem::take)
    }

    pub(crate) fn open(&mut self, slot: Slot) {
        self.table[usize::from(slot)].open(self.mode);
        self.actions.push((slot, SlotAction::Open));
    }

    /// Pauses an open slot whose states another host has claimed.
    pub(crate) fn reopen(&mut self, slot: Slot) {
        self.table[usize::from(slot)].reopen(self.mode, self.version);
        self.actions.push((slot, SlotAction::Pause));
    }

    pub(crate) fn is_assigned_to(&self, slot: Slot, host: &HostId) -> bool {
        self.table.get(usize::from(slot)).is_some_and(|state| state.owner.as_ref() == Some(host))
    }

    pub(crate) fn may_release(&self, slot: Slot, requester: &HostId) -> bool {
        self.table.get(usize::from(slot)).is_some_and(|state| state.may_release(self.mode, requester))
    }

    /// Handles a release request, and releases each requested slot that can be handed off now. The total size of the
    /// returned placeholders is at most `max_bytes`.
    pub(crate) fn release(
        &mut self,
        requester: &HostId,
        slots: &[Slot],
        max_bytes: usize,
        now: Instant,
    ) -> Vec<Released> {
        let mut released = Vec::new();
        let mut bytes = 0;
        for &slot in slots {
            let Some(state) = self.table.get_mut(usize::from(slot)) else { continue };
            if !state.may_release(self.mode, requester) {
                continue;
            }

            // A slot that does not fit into the rest of this response waits for the next request.
            let mut slot_bytes = 0;
            let first_excess = state.states().find(|(key, state)| {
                slot_bytes += state.size(key);
                bytes + slot_bytes > max_bytes
            });
            match first_excess {
                None => {}
                Some(_) if bytes > 0 => continue,
                Some((key, _)) => self.dropped_keys += state.resumable.split_off(&key).len(),
            }
            bytes += slot_bytes;
            released.push(state.release(slot, requester, now));
        }
        released
    }

    /// Records that `host` has acknowledged the handoffs of the given slots and generations.
    pub(crate) fn record_acknowledgements(&mut self, host: &HostId, handoffs: &[(Slot, u64)]) {
        for &(slot, generation) in handoffs {
            if let Some(state) = self.table.get_mut(usize::from(slot)) {
                state.record_acknowledgement(host, generation);
            }
        }
    }

    /// Returns the slots whose handoff has not been acknowledged yet, grouped by their new owner.
    pub(crate) fn unclaimed(&self) -> BTreeMap<HostId, Vec<Slot>> {
        let mut unclaimed = BTreeMap::<HostId, Vec<Slot>>::new();
        for (slot, state) in (0..).zip(self.unless_settled()) {
            if state.is_unclaimed()
                && let Some(owner) = &state.owner
            {
                unclaimed.entry(owner.clone()).or_default().push(slot);
            }
        }
        unclaimed
    }

    /// Returns whether this host owns no slots, runs no actors, and has no keys left to hand off.
    pub(crate) fn is_drained(&self) -> bool {
        self.table.iter().all(SlotState::is_drained)
    }

    pub(crate) fn has_custody(&self, slot: Slot) -> bool {
        self.table.get(usize::from(slot)).is_some_and(SlotState::has_custody)
    }

    /// Returns whether a slot still waits for a previous owner.
    pub(crate) fn awaits_releases(&self) -> bool {
        self.unless_settled().iter().any(|state| !state.previous_owners.is_empty())
    }

    pub(crate) fn has_resumable_keys(&self) -> bool {
        self.table.summary(Summary::of).has_resumable_keys
    }

    /// Forgets the resumable keys of the slots that no new owner has fetched in time.
    pub(crate) fn drop_unfetched_keys(&mut self, now: Instant) {
        if self.table.summary(Summary::of).has_moved_keys {
            self.drop_keys(|state| state.is_releasable_for(STATE_RETENTION, now));
        }
    }

    /// Forgets the resumable keys of the slots for which `is_over` returns `true`.
    pub(crate) fn drop_keys(&mut self, is_over: impl Fn(&SlotState) -> bool) {
        for state in self.table.iter_mut().filter(|state| is_over(state)) {
            self.dropped_keys += state.held_keys();
            state.clear_keys();
        }
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut SlotState> {
        self.table.iter_mut()
    }
}

/// A summary of all slots, which the host reads on each tick. The table caches it until a slot changes.
#[derive(Default)]
struct Summary {
    /// The number of slots in each phase.
    elsewhere: usize,
    waiting: usize,
    open: usize,

    has_resumable_keys: bool,
    /// Whether a slot that belongs to another host has resumable keys.
    has_moved_keys: bool,
    /// Whether every slot [is settled](SlotState::is_settled).
    is_settled: bool,
}

impl Summary {
    fn of(slots: &[SlotState]) -> Self {
        let mut summary = Self { is_settled: true, ..Self::default() };
        for slot in slots {
            match slot.phase {
                Phase::Elsewhere => summary.elsewhere += 1,
                Phase::Waiting => summary.waiting += 1,
                Phase::Open => summary.open += 1,
            }
            summary.has_resumable_keys |= slot.key_count() > 0;
            summary.has_moved_keys |= slot.key_count() > 0 && slot.phase == Phase::Elsewhere;
            summary.is_settled &= slot.is_settled();
        }
        summary
    }
}

#[cfg(test)]
mod tests;
