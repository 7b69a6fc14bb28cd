//! Manages all slots of a group of keyed actors on one host, by applying placements and handoff messages to
//! them.

use std::collections::BTreeMap;
use std::time::Instant;

use self::summary::Summary;
use super::messages::{HandoffState, Released};
use super::slot::conflict::Winner;
use super::slot::{GRACE_PERIOD, Phase, PlacementMode, PreviousOwner, SlotAction, SlotState};
use crate::keyed::key::StopReason;
use crate::keyed::reporting::loss::Loss;
use crate::keyed::slot_table::SlotTable;
use crate::placement::hashing::{HostId, Slot};
use crate::placement::versions::{Placement, Rule};

mod summary;

/// One host's state for all slots (shards) of a group of keyed actors.
pub(crate) struct Slots {
    pub(crate) me: HostId,
    pub(crate) mode: PlacementMode,
    rule: Rule,
    /// The version of the most recently applied placement.
    number: u64,
    all: SlotTable<SlotState, Summary>,
    steps: Vec<(Slot, SlotAction)>,
    /// Whether this host is waiting for a placement to be applied. This is the case at startup and after
    /// `lose_all`.
    is_lost: bool,
    /// If the slots must be recovered before they open, the slots that are ready for that.
    free: Option<Vec<Slot>>,
}

impl Slots {
    pub(crate) fn new(me: HostId, mode: PlacementMode, rule: Rule) -> Self {
        let all = SlotTable::new(rule.slots());
        Self { me, mode, rule, number: 0, all, steps: Vec::new(), is_lost: true, free: None }
    }

    /// Makes [`open_ready`](Self::open_ready) leave the slots for [`take_free`](Self::take_free).
    pub(crate) fn with_recovery(self, needs_recovery: bool) -> Self {
        Self { free: needs_recovery.then(Vec::new), ..self }
    }

    pub(crate) fn phase(&self, slot: Slot) -> Phase {
        self.all[usize::from(slot)].phase
    }

    pub(crate) fn owner(&self, slot: Slot) -> Option<&HostId> {
        self.all[usize::from(slot)].owner.as_ref()
    }

    pub(crate) fn is_used(&self, slot: Slot) -> bool {
        self.all[usize::from(slot)].is_used()
    }

    /// Returns the mutable state of a slot.
    pub(crate) fn at(&mut self, slot: Slot) -> &mut SlotState {
        &mut self.all[usize::from(slot)]
    }

    pub(crate) fn count(&self, phase: Phase) -> usize {
        let summary = self.all.summary(Summary::of);
        match phase {
            Phase::Elsewhere => summary.elsewhere,
            Phase::Waiting => summary.waiting,
            Phase::Open => summary.open,
        }
    }

    /// Returns a number that changes whenever a slot may have changed.
    pub(crate) fn revision(&self) -> u64 {
        self.all.revision()
    }

    /// Returns `false` if no saved state can have expired at `now`.
    pub(crate) fn may_expire(&self, now: Instant) -> bool {
        self.all.known_summary().is_none_or(|summary| summary.earliest_expiry.is_some_and(|at| at <= now))
    }

    fn is_known_as_settled(&self) -> bool {
        self.all.known_summary().is_some_and(|summary| summary.is_settled)
    }

    /// Returns no slot if all slots are known to be [settled](SlotState::is_settled), and otherwise all slots.
    fn unless_settled(&self) -> &[SlotState] {
        if self.is_known_as_settled() { &[] } else { &self.all }
    }

    /// Works like [`unless_settled`](Self::unless_settled).
    pub(crate) fn unless_settled_mut(&mut self) -> &mut [SlotState] {
        if self.is_known_as_settled() { &mut [] } else { &mut self.all }
    }

    /// Removes and returns the slot actions queued since the last call. The host must execute them in order.
    pub(crate) fn take_steps(&mut self) -> Vec<(Slot, SlotAction)> {
        std::mem::take(&mut self.steps)
    }

    /// Applies a new placement. Gives up the slots that are now assigned to other hosts, and starts waiting
    /// for the previous owners of newly assigned slots. If `is_new` is set, this host does not know the
    /// previous owners, so it asks all hosts.
    pub(crate) fn apply(&mut self, number: u64, placement: &Placement, is_new: bool, now: Instant) {
        self.is_lost = false;
        let owners = placement.owners(self.rule);
        let before = std::mem::replace(&mut self.number, number);
        let missed = if self.mode == PlacementMode::Fenced { placement.oldest.saturating_sub(1) } else { 0 };
        for (slot, state) in (0..).zip(self.all.iter_mut()) {
            state.owner = owners.now(slot).cloned();
            let is_own = state.owner.as_ref() == Some(&self.me);
            let mut former = Vec::new();
            if is_own {
                former.extend(owners.before(slot).filter(|period| period.host != self.me));
            }
            // Check whether another host owned the slot in a placement version that this host missed.
            let was_away = former.iter().any(|period| period.until > before);
            if state.phase != Phase::Elsewhere && (!is_own || was_away) {
                state.give_up(self.mode, before, now);
                self.steps.push((slot, SlotAction::Stop(StopReason::Moved)));
            }
            if is_own && state.phase == Phase::Elsewhere {
                state.gain(former, is_new, missed);
            }
        }
    }

    /// Applies a new placement version that lists the same hosts as the previous version. This is cheaper
    /// than [`apply`](Self::apply).
    pub(crate) fn renew(&mut self, number: u64, placement: &Placement, now: Instant) {
        if self.is_lost { self.apply(number, placement, false, now) } else { self.number = number }
    }

    /// Gives up all slots immediately, without a handoff.
    pub(crate) fn lose_all(&mut self, loss: Loss, now: Instant) {
        self.is_lost = true;
        for (slot, state) in (0..).zip(self.all.iter_mut()) {
            state.owner = None;
            if state.phase != Phase::Elsewhere {
                state.give_up(self.mode, self.number, now);
                state.drop_states(loss);
                self.steps.push((slot, SlotAction::Stop(StopReason::Lost)));
            }
        }
    }

    /// Pauses every slot of this host until all other hosts have confirmed that they do not own the slot.
    /// This is needed when peers may have declared this node dead and taken over its slots. Used only in
    /// best-effort placement.
    pub(crate) fn pause_all(&mut self) {
        for (slot, state) in
            (0..).zip(self.all.iter_mut()).filter(|(_, state)| state.phase != Phase::Elsewhere)
        {
            state.pause();
            self.steps.push((slot, SlotAction::Pause));
        }
    }

    /// Asks newly discovered hosts to release this host's unused slots. A slot is unused if this host has
    /// never run an actor in it. The other hosts may have been serving those slots unnoticed, for example
    /// because this node's first connection attempt failed. Used only in best-effort placement.
    pub(crate) fn reconsider_unused(&mut self, hosts: &[HostId], is_precaution: bool, now: Instant) {
        self.all.iter_mut().for_each(|state| state.reconsider_if_unused(hosts, is_precaution, now));
    }

    /// Adds `hosts` as previous owners to some slots. Only the slots that are waiting for a release from all
    /// other hosts are affected. Used only in best-effort placement.
    pub(crate) fn ask_all(&mut self, hosts: &[HostId]) {
        let me = self.me.clone();
        for state in self.unless_settled_mut() {
            state.ask_all(hosts.iter().filter(|host| **host != me));
        }
    }

    /// Records `host` as a previous owner of `slots`. Called when `host` reports that it has not handed off
    /// those slots yet. Used only in best-effort placement.
    pub(crate) fn ask_for(&mut self, host: &HostId, slots: &[Slot], now: Instant) {
        for slot in slots {
            let state = self.all.get_mut(usize::from(*slot)).filter(|state| state.phase != Phase::Elsewhere);
            state
                .into_iter()
                .for_each(|state| state.add_previous_owner(host, Some(now + GRACE_PERIOD), false));
        }
    }

    /// Returns the release requests that this host needs to send, grouped by previous owner. Each request
    /// lists the slots to ask for, with the current `wait` counter of each slot.
    pub(crate) fn wanted(&self) -> BTreeMap<HostId, BTreeMap<Slot, u64>> {
        let mut wanted = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (slot, state) in (0..).zip(self.unless_settled()) {
            for owner in &state.previous_owners {
                wanted.entry(owner.period.host.clone()).or_default().insert(slot, state.wait);
            }
        }
        wanted
    }

    /// Stops waiting for the previous owners for which `is_over` returns `true`. These hosts have not
    /// responded, but can no longer be running actors.
    pub(crate) fn forget_previous_owners(&mut self, is_over: impl Fn(&PreviousOwner) -> bool) {
        let mode = self.mode;
        for state in self.unless_settled_mut().iter_mut().filter(|state| !state.previous_owners.is_empty()) {
            state.forget_previous_owners(mode, &is_over);
        }
    }

    /// Handles a previous owner's release of a slot. Returns whether the release was applied and can be
    /// acknowledged.
    ///
    /// `wait` is the value that the slot's `wait` counter had when the release was requested. `filter`
    /// removes the actor states that this host cannot decode. `winner` decides conflicts, and is `None` if the
    /// actors have no state to hand off.
    pub(crate) fn released(
        &mut self,
        by: &HostId,
        Released { slot, mut handoff, given_to }: Released,
        wait: u64,
        filter: impl FnOnce(&mut HandoffState),
        winner: Option<Winner>,
        now: Instant,
    ) -> bool {
        let Some(state) = self.all.get_mut(usize::from(slot)) else { return false };
        let is_awaited = state.wait == wait && state.phase != Phase::Elsewhere;
        if !is_awaited && !state.forwards(&handoff) {
            return false;
        }
        state.deduplicate(by, &mut handoff);
        filter(&mut handoff);
        if !is_awaited {
            state.receive_late(self.mode, handoff);
        } else if self.mode == PlacementMode::Fenced {
            state.receive_fenced(by, handoff);
        } else {
            let given_to = given_to.filter(|next| *next != self.me);
            self.steps
                .extend(state.receive_by_view(by, handoff, given_to, winner, now).map(|step| (slot, step)));
        }
        true
    }

    /// Opens the slots that no other host can still own. If `is_settled` is false, this host may not know all
    /// other hosts yet, so it opens only the slots that were handed off to it.
    pub(crate) fn open_ready(&mut self, is_settled: bool, now: Instant) {
        let free = (0..)
            .zip(self.unless_settled())
            .filter(|(_, state)| state.is_free(is_settled))
            .map(|(slot, _)| slot)
            .collect();
        match &mut self.free {
            Some(unrecovered) => *unrecovered = free,
            None => free.into_iter().for_each(|slot| self.open(slot, now)),
        }
    }

    pub(crate) fn take_free(&mut self) -> Vec<Slot> {
        self.free.as_mut().map(std::mem::take).unwrap_or_default()
    }

    pub(crate) fn open(&mut self, slot: Slot, now: Instant) {
        self.all[usize::from(slot)].open(self.mode, now);
        self.steps.push((slot, SlotAction::Open));
    }

    /// Pauses an open slot whose states another host has claimed.
    pub(crate) fn reopen(&mut self, slot: Slot) {
        self.all[usize::from(slot)].reopen(self.mode, self.number);
        self.steps.push((slot, SlotAction::Pause));
    }

    pub(crate) fn is_assigned_to(&self, slot: Slot, host: &HostId) -> bool {
        self.all.get(usize::from(slot)).is_some_and(|state| state.owner.as_ref() == Some(host))
    }

    pub(crate) fn may_release(&self, slot: Slot, to: &HostId) -> bool {
        self.all.get(usize::from(slot)).is_some_and(|state| state.may_release(self.mode, to))
    }

    /// Handles a release request from the host `to`, and releases each requested slot that can be handed off
    /// now. The total size of the returned actor states is at most `max_bytes`.
    pub(crate) fn release(
        &mut self,
        to: &HostId,
        slots: &[Slot],
        max_bytes: usize,
        now: Instant,
    ) -> Vec<Released> {
        let mut released = Vec::new();
        let mut bytes = 0;
        for &slot in slots {
            let state = self.all.get_mut(usize::from(slot));
            let Some(state) = state.filter(|state| state.may_release(self.mode, to)) else { continue };
            state.shrink_to(max_bytes);
            if bytes + state.state_bytes() <= max_bytes {
                bytes += state.state_bytes();
                released.push(state.release(slot, to, now));
            }
        }
        released
    }

    /// Records that a host has acknowledged the handoffs of the given slots and generations.
    pub(crate) fn acknowledged(&mut self, by: &HostId, handoffs: &[(Slot, u64)]) {
        for (slot, generation) in handoffs {
            self.all
                .get_mut(usize::from(*slot))
                .into_iter()
                .for_each(|state| state.acknowledged(by, *generation));
        }
    }

    /// Returns the slots whose handoff has not been acknowledged yet, grouped by their new owner.
    pub(crate) fn unclaimed(&self) -> BTreeMap<HostId, Vec<Slot>> {
        let mut unclaimed = BTreeMap::<_, Vec<_>>::new();
        for (slot, state) in (0..).zip(self.unless_settled()).filter(|(_, state)| state.is_unclaimed()) {
            state.owner.iter().for_each(|owner| unclaimed.entry(owner.clone()).or_default().push(slot));
        }
        unclaimed
    }

    /// Returns whether this host owns no slots, runs no actors, and has no states left to hand off.
    pub(crate) fn is_drained(&self) -> bool {
        self.all.iter().all(SlotState::is_drained)
    }

    pub(crate) fn has_custody(&self, slot: Slot) -> bool {
        self.all.get(usize::from(slot)).is_some_and(SlotState::has_custody)
    }

    /// Returns the number of saved states that this host is responsible for. States inside running actors are
    /// excluded.
    pub(crate) fn held_states(&self) -> usize {
        self.all.summary(Summary::of).held_states
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut SlotState> {
        self.all.iter_mut()
    }
}

#[cfg(test)]
mod tests;
