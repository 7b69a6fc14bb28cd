//! All slots of a name at one host: which it gains and gives up, and what it asks and tells others.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::key::StopReason;
use super::messages::Released;
use super::placement::{HostId, Placement, Rule, Slot};
use super::slot::{HEARSAY, Phase, Promise, Rival, SlotState, Step};

/// All slots of a name, as one host has them.
pub(super) struct Slots {
    pub(super) me: HostId,
    promise: Promise,
    rule: Rule,
    /// The number of the placement that was applied last.
    number: u64,
    all: Vec<SlotState>,
    steps: Vec<(Slot, Step)>,
    /// Whether all slots were lost since.
    is_lost: bool,
}

impl Slots {
    pub(super) fn new(me: HostId, promise: Promise, rule: Rule) -> Self {
        let all = (0..rule.slots()).map(|_| SlotState::default()).collect();
        Self { me, promise, rule, number: 0, all, steps: Vec::new(), is_lost: true }
    }

    pub(super) fn phase(&self, slot: Slot) -> Phase {
        self.all[usize::from(slot)].phase
    }

    pub(super) fn owner(&self, slot: Slot) -> Option<&HostId> {
        self.all[usize::from(slot)].owner.as_ref()
    }

    /// A slot, for the starts and ends of its actors.
    pub(super) fn at(&mut self, slot: Slot) -> &mut SlotState {
        &mut self.all[usize::from(slot)]
    }

    pub(super) fn count(&self, phase: Phase) -> usize {
        self.all.iter().filter(|state| state.phase == phase).count()
    }

    /// What the host has to do since the last call, in this order.
    pub(super) fn take_steps(&mut self) -> Vec<(Slot, Step)> {
        std::mem::take(&mut self.steps)
    }

    /// Gives up the slots that a placement gives to others, and waits for those that it gives to this
    /// host. A host that `is_new` does not know who has had them, and asks all.
    pub(super) fn apply(&mut self, number: u64, placement: &Placement, is_new: bool, now: Instant) {
        self.is_lost = false;
        let owners = placement.owners(self.rule);
        let before = std::mem::replace(&mut self.number, number);
        let missed = if self.promise == Promise::Numbered { placement.oldest.saturating_sub(1) } else { 0 };
        for (slot, state) in (0..).zip(&mut self.all) {
            state.owner = owners.now(slot).cloned();
            let is_own = state.owner.as_ref() == Some(&self.me);
            let mut former = Vec::new();
            if is_own {
                former.extend(owners.before(slot).filter(|tenure| tenure.host != self.me));
            }
            // Another host has owned it under a number that this one has missed.
            let was_away = former.iter().any(|tenure| tenure.until > before);
            if state.phase != Phase::Elsewhere && (!is_own || was_away) {
                state.give_up(self.promise, before, now);
                self.steps.push((slot, Step::Stop(StopReason::Moved)));
            }
            if is_own && state.phase == Phase::Elsewhere {
                state.gain(former, is_new, missed);
            }
        }
    }

    /// [`apply`](Self::apply) for a placement with the same hosts as the last one.
    pub(super) fn renew(&mut self, number: u64, placement: &Placement, now: Instant) {
        if self.is_lost { self.apply(number, placement, false, now) } else { self.number = number }
    }

    /// Gives up all slots at once, without a hand-over.
    pub(super) fn lose_all(&mut self, now: Instant) {
        self.is_lost = true;
        for (slot, state) in (0..).zip(&mut self.all) {
            state.owner = None;
            if state.phase != Phase::Elsewhere {
                state.give_up(self.promise, self.number, now);
                state.drop_states();
                self.steps.push((slot, Step::Stop(StopReason::Lost)));
            }
        }
    }

    /// By view: waits for all other hosts again, which may have taken this one for dead.
    pub(super) fn pause_all(&mut self) {
        for (slot, state) in (0..).zip(&mut self.all).filter(|(_, state)| state.phase != Phase::Elsewhere) {
            state.pause();
            self.steps.push((slot, Step::Pause));
        }
    }

    /// By view: makes these hosts rivals for the slots that ask all.
    pub(super) fn ask_all(&mut self, hosts: &[HostId]) {
        for state in &mut self.all {
            state.ask_all(hosts.iter().filter(|host| **host != self.me));
        }
    }

    /// By view: makes a host a rival for slots of this one that it says it has had.
    pub(super) fn ask_for(&mut self, host: &HostId, slots: &[Slot], now: Instant) {
        for slot in slots {
            let state = self.all.get_mut(usize::from(*slot)).filter(|state| state.phase != Phase::Elsewhere);
            state.into_iter().for_each(|state| state.add_rival(host, Some(now + HEARSAY)));
        }
    }

    /// The rivals, each with the slots to ask it for and the present wait of each slot.
    pub(super) fn wanted(&self) -> BTreeMap<HostId, BTreeMap<Slot, u64>> {
        let mut wanted = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (slot, state) in (0..).zip(&self.all) {
            for rival in &state.rivals {
                wanted.entry(rival.tenure.host.clone()).or_default().insert(slot, state.wait);
            }
        }
        wanted
    }

    /// Waits no more for the rivals that cannot be at work, though they have not answered.
    pub(super) fn forget_rivals(&mut self, is_over: impl Fn(&Rival) -> bool) {
        for state in self.all.iter_mut().filter(|state| !state.rivals.is_empty()) {
            state.forget_rivals(self.promise, &is_over);
        }
    }

    /// Handles that a rival has released a slot, in answer to the wait `wait`. Returns whether that is
    /// still of use, and so can be acknowledged.
    pub(super) fn released(&mut self, by: &HostId, released: Released, wait: u64, now: Instant) -> bool {
        let Released { slot, baton, given_to } = released;
        let state = self.all.get_mut(usize::from(slot));
        let Some(state) = state.filter(|state| state.wait == wait && state.phase != Phase::Elsewhere) else {
            return false;
        };
        if self.promise == Promise::Numbered {
            state.take_numbered(by, baton);
        } else if state.take_by_view(by, baton, given_to.filter(|next| *next != self.me), now) {
            self.steps.push((slot, Step::Stop(StopReason::Replaced)));
        }
        true
    }

    /// Opens the slots that nobody else can have. Unless this host `is_settled`, it may not know all
    /// others yet, and opens only those that were handed to it.
    pub(super) fn open_ready(&mut self, is_settled: bool, now: Instant) {
        for (slot, state) in (0..).zip(&mut self.all) {
            if state.try_open(self.promise, is_settled, now) {
                self.steps.push((slot, Step::Open));
            }
        }
    }

    /// The slots of `slots` that this host can release to another one now, with at most `room` bytes of
    /// states. Returns also how many states did not fit into any response.
    pub(super) fn release(
        &mut self,
        to: &HostId,
        slots: &[Slot],
        room: usize,
        now: Instant,
    ) -> (Vec<Released>, usize) {
        let (mut released, mut bytes, mut dropped) = (Vec::new(), 0, 0);
        for &slot in slots {
            let state = self.all.get_mut(usize::from(slot));
            let Some(state) = state.filter(|state| state.may_release(self.promise, to)) else { continue };
            match state.states() {
                (count, size) if size > room => {
                    dropped += count;
                    state.drop_states();
                }
                (_, size) if bytes + size > room => continue,
                (_, size) => bytes += size,
            }
            released.push(state.release(slot, to, now));
        }
        (released, dropped)
    }

    /// Handles that a host has got the batons of these slots and generations.
    pub(super) fn acknowledged(&mut self, by: &HostId, batons: &[(Slot, u64)]) {
        for (slot, generation) in batons {
            self.all
                .get_mut(usize::from(*slot))
                .into_iter()
                .for_each(|state| state.acknowledged(by, *generation));
        }
    }

    /// The slots whose batons nobody has acknowledged, by their owners.
    pub(super) fn unclaimed(&self) -> BTreeMap<HostId, Vec<Slot>> {
        let mut unclaimed = BTreeMap::<_, Vec<_>>::new();
        for (slot, state) in (0..).zip(&self.all).filter(|(_, state)| state.is_unclaimed()) {
            state.owner.iter().for_each(|owner| unclaimed.entry(owner.clone()).or_default().push(slot));
        }
        unclaimed
    }

    /// Whether this host owns nothing, runs nothing, and has no states that an owner has not got.
    pub(super) fn is_drained(&self) -> bool {
        self.all.iter().all(SlotState::is_drained)
    }

    /// Drops the states of slots that have moved long ago, and those whose keys have been `idle` here.
    pub(super) fn drop_old_states(&mut self, idle: Duration, now: Instant) {
        self.all.iter_mut().for_each(|state| state.drop_old_states(idle, now));
    }
}

#[cfg(test)]
mod tests;
