//! The slots of one host, and the rules by which they are handed over.
//!
//! ```text
//!              the placement gives it to this host
//!  Elsewhere ─────────────────────────────────────► Waiting ── each rival has released it, is gone
//!      ▲                                             │  ▲      (by view), or has no lease (numbered)
//!      ├───────────── gives it to another ───────────┘  │ by view: out of touch,       │
//!      │                                                │ or another has had it too    ▼
//!      └───────────── gives it to another ──────────────┴─────────────────────────── Open
//! ```
//!
//! A slot is *sealing* while actors in it are being stopped, in whichever phase. It is neither
//! opened nor released before they have ended.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::key::StopReason;
use super::messages::{Baton, HandedState, Released};
use super::placement::{HostId, Placement, Rule, Slot, Tenure};

/// The most bytes of states in one slot, and in one response.
pub(super) const MAX_SLOT_STATES: usize = 4 << 20;

/// How long a host keeps the states of a slot that has moved, for whoever asks next.
const KEEP_STATES: Duration = Duration::from_secs(30);

/// By view: how long a host that another one has named may take to appear among the members.
const HEARSAY: Duration = Duration::from_secs(2);

/// What decides the owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Promise {
    ByView,
    Numbered,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Elsewhere,
    Waiting,
    Open,
}

/// What the host has to do with the keys of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Let actors start, and take requests.
    Open,
    /// Let the actors take no request for now.
    Pause,
    Stop(StopReason),
}

/// A host that may still run actors in a slot.
#[derive(Debug)]
pub(super) struct Rival {
    pub(super) tenure: Tenure,
    /// By view: the time until which it counts though it is no member here.
    pub(super) hearsay_until: Option<Instant>,
}

#[derive(Default)]
struct SlotState {
    owner: Option<HostId>,
    phase: Phase,
    /// The number of actors, and whether they are being stopped.
    running: usize,
    is_sealing: bool,
    /// Counts the waits, so that an answer to an earlier one is not taken for this one.
    wait: u64,
    rivals: Vec<Rival>,
    /// By view: whether each other host is a rival, and which have been.
    asks_all: bool,
    asked: Vec<HostId>,
    /// By view: whether the last owner has released it, so that no other rival has to.
    is_handed_over: bool,
    baton: Baton,
    state_bytes: usize,
    /// States of a lower generation are out of date: a later owner has not passed its own on.
    missed: u64,
    /// The first host that was sent the baton. It stays fresh until a host has acknowledged it.
    given_to: Option<(HostId, Instant)>,
    /// The host and the generation of the last fresh baton that came, which may come again.
    taken: Option<(HostId, u64)>,
    /// When it was opened, or has moved.
    since: Option<Instant>,
}

impl SlotState {
    fn set_baton(&mut self, baton: Baton) {
        self.state_bytes = baton.states.iter().map(|(key, state)| state.size(key)).sum();
        self.baton = Baton { generation: baton.generation.max(self.baton.generation), ..baton };
        self.given_to = None;
    }

    fn drop_states(&mut self) {
        self.baton.states.clear();
        self.state_bytes = 0;
    }

    /// Drops the states if somebody may have had newer ones.
    fn end_wait(&mut self, promise: Promise) {
        let missed = std::mem::take(&mut self.missed);
        if self.baton.generation < missed && !(promise == Promise::ByView && self.baton.is_fresh) {
            self.drop_states();
            if promise == Promise::Numbered {
                self.baton.generation = missed;
            }
        }
        self.asks_all = false;
        self.asked.clear();
    }

    fn add_rival(&mut self, host: &HostId, hearsay_until: Option<Instant>) {
        if !self.rivals.iter().any(|rival| rival.tenure.host == *host) {
            let tenure = Tenure { host: host.clone(), from: u64::MAX, until: u64::MAX };
            self.rivals.push(Rival { tenure, hearsay_until });
        }
    }

    /// Whether it has moved, nothing runs in it, and no other host has its baton yet.
    fn is_unclaimed(&self) -> bool {
        self.phase == Phase::Elsewhere && !self.is_sealing && self.baton.is_fresh
    }
}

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
        for slot in 0..self.rule.slots() {
            let owner = owners.now(slot);
            let is_own = owner == Some(&self.me);
            let mut others = Vec::new();
            if is_own {
                others.extend(owners.before(slot).filter(|tenure| tenure.host != self.me));
            }
            // Another host has owned it under a number that this one has missed.
            let was_away = others.iter().any(|tenure| tenure.until > before);
            if self.phase(slot) != Phase::Elsewhere && (!is_own || was_away) {
                self.give_up(slot, StopReason::Moved, before, now);
            }
            let state = &mut self.all[usize::from(slot)];
            state.owner = owner.cloned();
            if is_own && state.phase == Phase::Elsewhere {
                state.phase = Phase::Waiting;
                state.wait += 1;
                state.asks_all = is_new;
                state.baton.is_fresh &= state.given_to.is_none();
                state.rivals =
                    others.into_iter().map(|tenure| Rival { tenure, hearsay_until: None }).collect();
                if self.promise == Promise::Numbered {
                    state.missed = placement.oldest.saturating_sub(1);
                }
            }
        }
    }

    /// [`apply`](Self::apply) for a placement with the same hosts as the last one.
    pub(super) fn renew(&mut self, number: u64, placement: &Placement, now: Instant) {
        if self.is_lost { self.apply(number, placement, false, now) } else { self.number = number }
    }

    /// Gives up a slot that this host has owned up to the number `last`.
    fn give_up(&mut self, slot: Slot, reason: StopReason, last: u64, now: Instant) {
        let state = &mut self.all[usize::from(slot)];
        if state.phase == Phase::Open {
            state.baton.is_fresh = true;
            state.given_to = None;
            if self.promise == Promise::Numbered {
                state.baton.generation = last;
            }
        }
        state.end_wait(self.promise);
        state.phase = Phase::Elsewhere;
        state.is_sealing = state.running > 0;
        state.is_handed_over = false;
        state.rivals.clear();
        state.since = Some(now);
        self.steps.push((slot, Step::Stop(reason)));
    }

    /// Gives up all slots at once, without a hand-over.
    pub(super) fn lose_all(&mut self, now: Instant) {
        self.is_lost = true;
        for slot in 0..self.rule.slots() {
            if self.phase(slot) != Phase::Elsewhere {
                self.give_up(slot, StopReason::Lost, self.number, now);
                self.all[usize::from(slot)].drop_states();
            }
            self.all[usize::from(slot)].owner = None;
        }
    }

    /// By view: waits for all other hosts again, which may have taken this one for dead. Its actors
    /// stay, unless one of those has had their slot.
    pub(super) fn pause_all(&mut self) {
        for (slot, state) in (0..).zip(&mut self.all).filter(|(_, state)| state.phase != Phase::Elsewhere) {
            if state.phase == Phase::Open {
                state.baton.is_fresh = true;
                state.given_to = None;
                self.steps.push((slot, Step::Pause));
            }
            state.phase = Phase::Waiting;
            state.wait += 1;
            state.asks_all = true;
            state.asked.clear();
            state.is_handed_over = false;
        }
    }

    /// By view: makes these hosts rivals for the slots that ask all.
    pub(super) fn ask_all(&mut self, hosts: &[HostId]) {
        for state in self.all.iter_mut().filter(|state| state.asks_all) {
            for host in hosts.iter().filter(|host| **host != self.me) {
                if let Err(at) = state.asked.binary_search(host) {
                    state.asked.insert(at, host.clone());
                    state.add_rival(host, None);
                }
            }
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
        for state in &mut self.all {
            for rival in state.rivals.extract_if(.., |rival| is_over(rival)) {
                let generation = if self.promise == Promise::Numbered { rival.tenure.from } else { u64::MAX };
                if state.phase == Phase::Waiting {
                    state.missed = state.missed.max(generation);
                }
            }
        }
    }

    /// Handles that a rival has released a slot, in answer to the wait `wait`. Returns whether that is
    /// still of use, and so can be acknowledged.
    pub(super) fn released(&mut self, by: &HostId, released: Released, wait: u64, now: Instant) -> bool {
        let state = self.all.get(usize::from(released.slot));
        let is_wanted = state.is_some_and(|state| state.wait == wait && state.phase != Phase::Elsewhere);
        if is_wanted {
            self.take_baton(by, released, now);
        }
        is_wanted
    }

    fn take_baton(&mut self, by: &HostId, Released { slot, mut baton, given_to }: Released, now: Instant) {
        let state = &mut self.all[usize::from(slot)];
        state.rivals.retain(|rival| rival.tenure.host != *by);
        if baton.is_fresh {
            let this = (by.clone(), baton.generation);
            baton.is_fresh = state.taken.replace(this.clone()) != Some(this);
        }
        if self.promise == Promise::Numbered {
            if state.phase == Phase::Waiting && baton.generation >= state.baton.generation {
                state.set_baton(baton);
            }
            return;
        }
        if let Some(next) = given_to.filter(|next| *next != self.me && state.phase == Phase::Waiting)
            && let Err(at) = state.asked.binary_search(&next)
        {
            state.add_rival(&next, Some(now + HEARSAY));
            state.asked.insert(at, next);
        }
        let was_open = state.phase == Phase::Open;
        let has_own = was_open || state.running > 0 || state.baton.is_fresh && state.baton.is_used;
        if baton.is_fresh && baton.is_used && has_own {
            // Both have had it. Whose state is the newer one is known only if this host was paused.
            let states = if was_open { BTreeMap::new() } else { baton.states };
            state.set_baton(Baton { states, ..baton });
            state.phase = Phase::Waiting;
            state.is_sealing = state.running > 0;
            state.is_handed_over = true;
            self.steps.push((slot, Step::Stop(StopReason::Replaced)));
        } else if !was_open {
            state.is_handed_over |= baton.is_fresh;
            let rank = |baton: &Baton| (baton.is_fresh, baton.generation);
            if !has_own && rank(&baton) >= rank(&state.baton) {
                state.set_baton(baton);
            }
        }
    }

    /// Opens the slots that nobody else can have. Unless this host `is_settled`, it may not know all
    /// others yet, and opens only those that were handed to it.
    pub(super) fn open_ready(&mut self, is_settled: bool, now: Instant) {
        for (slot, state) in (0..).zip(&mut self.all) {
            let is_free = state.is_handed_over || is_settled && state.rivals.is_empty();
            if state.phase == Phase::Waiting && !state.is_sealing && is_free {
                state.end_wait(self.promise);
                state.phase = Phase::Open;
                state.is_handed_over = false;
                state.baton.is_used &= state.baton.is_fresh;
                state.baton.is_fresh = false;
                if self.promise == Promise::ByView {
                    state.baton.generation = state.baton.generation.saturating_add(1);
                }
                state.since = Some(now);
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
            let Some(state) = self.all.get_mut(usize::from(slot)) else { continue };
            // A baton goes to the owner first. Whoever else asks will soon learn that it is none.
            let is_given = !state.baton.is_fresh || state.given_to.is_some();
            let may_ask = state.owner.as_ref() == Some(to) || self.promise == Promise::ByView && is_given;
            if state.phase != Phase::Elsewhere || state.is_sealing || !may_ask {
                continue;
            }
            if state.state_bytes > room {
                dropped += state.baton.states.len();
                state.drop_states();
            }
            if bytes + state.state_bytes > room {
                continue;
            }
            bytes += state.state_bytes;
            let other = state.given_to.clone().filter(|(first, _)| first != to);
            let baton = Baton { is_fresh: state.baton.is_fresh && other.is_none(), ..state.baton.clone() };
            if baton.is_fresh {
                state.given_to = Some((to.clone(), now));
            }
            let given_to = other.filter(|(_, at)| now < *at + KEEP_STATES).map(|(first, _)| first);
            released.push(Released { slot, baton, given_to });
        }
        (released, dropped)
    }

    /// Handles that a host has got the batons of these slots and generations.
    pub(super) fn acknowledged(&mut self, by: &HostId, batons: &[(Slot, u64)]) {
        for (slot, generation) in batons {
            if let Some(state) = self.all.get_mut(usize::from(*slot)).filter(|state| state.is_unclaimed())
                && state.baton.generation == *generation
                && state
                    .given_to
                    .as_ref()
                    .is_some_and(|(first, _)| first == by || state.owner.as_ref() == Some(by))
            {
                state.baton.is_fresh = false;
            }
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
        self.all.iter().all(|state| {
            let has_states = state.is_unclaimed() && state.owner.is_some() && !state.baton.states.is_empty();
            state.phase == Phase::Elsewhere && !state.is_sealing && !has_states
        })
    }

    /// Notes that an actor starts. Returns the state that was handed over for its key.
    pub(super) fn started(&mut self, slot: Slot, key: &str) -> Option<HandedState> {
        let state = &mut self.all[usize::from(slot)];
        state.running += 1;
        state.baton.is_used = true;
        let handed = state.baton.states.remove(key)?;
        state.state_bytes -= handed.size(key);
        Some(handed)
    }

    /// Notes that an actor has ended. Returns whether it was the last one of a slot that was sealing.
    pub(super) fn ended(&mut self, slot: Slot) -> bool {
        let state = &mut self.all[usize::from(slot)];
        state.running -= 1;
        state.running == 0 && std::mem::take(&mut state.is_sealing)
    }

    /// Keeps the state of a key for its next actor. Returns false if there is no room.
    pub(super) fn keep_state(&mut self, slot: Slot, key: Arc<str>, handed: HandedState) -> bool {
        let state = &mut self.all[usize::from(slot)];
        let bytes = state.state_bytes + handed.size(&key);
        if bytes <= MAX_SLOT_STATES {
            state.state_bytes = bytes;
            state.baton.states.insert(key, handed);
        }
        bytes <= MAX_SLOT_STATES
    }

    /// Drops the states of slots that have moved long ago, and those whose keys have been `idle` here.
    pub(super) fn drop_old_states(&mut self, idle: Duration, now: Instant) {
        for state in self.all.iter_mut().filter(|state| !state.baton.states.is_empty()) {
            let kept = match state.phase {
                Phase::Elsewhere if !state.is_sealing => KEEP_STATES,
                Phase::Open => idle,
                _ => continue,
            };
            if state.since.is_some_and(|since| now.saturating_duration_since(since) >= kept) {
                state.drop_states();
            }
        }
    }
}

#[cfg(test)]
mod tests;
