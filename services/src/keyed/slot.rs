//! One slot at one host, and the rules by which it is handed over.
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
use super::placement::{HostId, Slot, Tenure};

/// The most bytes of states in one slot, and in one response.
pub(super) const MAX_SLOT_STATES: usize = 4 << 20;

/// How long a host keeps the states of a slot that has moved, for whoever asks next.
const KEEP_STATES: Duration = Duration::from_secs(30);

/// By view: how long a host that another one has named may take to appear among the members.
pub(super) const HEARSAY: Duration = Duration::from_secs(2);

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

/// What a host knows of one slot.
#[derive(Default)]
pub(super) struct SlotState {
    pub(super) owner: Option<HostId>,
    pub(super) phase: Phase,
    /// The number of actors, and whether they are being stopped.
    running: usize,
    is_sealing: bool,
    /// Counts the waits, so that an answer to an earlier one is not taken for this one.
    pub(super) wait: u64,
    pub(super) rivals: Vec<Rival>,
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
    /// Begins to wait for the former owners. States of a generation below `missed` are out of date.
    pub(super) fn gain(&mut self, former: Vec<Tenure>, asks_all: bool, missed: u64) {
        self.phase = Phase::Waiting;
        self.wait += 1;
        (self.asks_all, self.missed) = (asks_all, missed);
        self.baton.is_fresh &= self.given_to.is_none();
        self.rivals = former.into_iter().map(|tenure| Rival { tenure, hearsay_until: None }).collect();
    }

    /// Gives the slot up, which this host has owned up to the number `last`.
    pub(super) fn give_up(&mut self, promise: Promise, last: u64, now: Instant) {
        if self.phase == Phase::Open {
            (self.baton.is_fresh, self.given_to) = (true, None);
            if promise == Promise::Numbered {
                self.baton.generation = last;
            }
        }
        self.end_wait(promise);
        self.phase = Phase::Elsewhere;
        self.is_sealing = self.running > 0;
        self.rivals.clear();
        self.since = Some(now);
    }

    /// By view: waits for all other hosts again. The actors stay, unless one of those has had the slot.
    pub(super) fn pause(&mut self) {
        if self.phase == Phase::Open {
            (self.baton.is_fresh, self.given_to) = (true, None);
        }
        self.phase = Phase::Waiting;
        self.wait += 1;
        (self.asks_all, self.is_handed_over) = (true, false);
        self.asked.clear();
    }

    /// By view: makes these hosts rivals, if the slot asks all.
    pub(super) fn ask_all<'h>(&mut self, hosts: impl Iterator<Item = &'h HostId>) {
        if self.asks_all {
            hosts.for_each(|host| self.ask_once(host, None));
        }
    }

    fn ask_once(&mut self, host: &HostId, hearsay_until: Option<Instant>) {
        if let Err(at) = self.asked.binary_search(host) {
            self.asked.insert(at, host.clone());
            self.add_rival(host, hearsay_until);
        }
    }

    /// Waits no more for the rivals that cannot be at work, though they have not answered.
    pub(super) fn forget_rivals(&mut self, promise: Promise, is_over: impl Fn(&Rival) -> bool) {
        for rival in self.rivals.extract_if(.., |rival| is_over(rival)) {
            let generation = if promise == Promise::Numbered { rival.tenure.from } else { u64::MAX };
            if self.phase == Phase::Waiting {
                self.missed = self.missed.max(generation);
            }
        }
    }

    /// Numbered: handles that a rival has released the slot.
    pub(super) fn take_numbered(&mut self, by: &HostId, baton: Baton) {
        self.rivals.retain(|rival| rival.tenure.host != *by);
        if self.phase == Phase::Waiting && baton.generation >= self.baton.generation {
            self.set_baton(baton);
        }
    }

    /// By view: handles that a rival has released the slot, and may have `given_to` another host before.
    /// Returns whether it has had the slot at the same time as this one, whose actors then have to stop.
    pub(super) fn take_by_view(
        &mut self,
        by: &HostId,
        mut baton: Baton,
        given_to: Option<HostId>,
        now: Instant,
    ) -> bool {
        self.rivals.retain(|rival| rival.tenure.host != *by);
        if baton.is_fresh {
            let this = (by.clone(), baton.generation);
            baton.is_fresh = self.taken.replace(this.clone()) != Some(this);
        }
        let was_open = self.phase == Phase::Open;
        if let Some(next) = given_to.filter(|_| !was_open) {
            self.ask_once(&next, Some(now + HEARSAY));
        }
        let has_own = was_open || self.running > 0 || self.baton.is_fresh && self.baton.is_used;
        let is_conflict = baton.is_fresh && baton.is_used && has_own;
        if is_conflict {
            // Whose states are the newer ones is known only if this host was paused.
            let states = if was_open { BTreeMap::new() } else { baton.states };
            self.set_baton(Baton { states, ..baton });
            self.phase = Phase::Waiting;
            (self.is_sealing, self.is_handed_over) = (self.running > 0, true);
        } else if !was_open {
            self.is_handed_over |= baton.is_fresh;
            let rank = |baton: &Baton| (baton.is_fresh, baton.generation);
            if !has_own && rank(&baton) >= rank(&self.baton) {
                self.set_baton(baton);
            }
        }
        is_conflict
    }

    /// Opens the slot if nobody else can have it. Returns whether it has.
    pub(super) fn try_open(&mut self, promise: Promise, is_settled: bool, now: Instant) -> bool {
        let is_free = self.is_handed_over || is_settled && self.rivals.is_empty();
        if self.phase != Phase::Waiting || self.is_sealing || !is_free {
            return false;
        }
        self.end_wait(promise);
        self.phase = Phase::Open;
        self.baton.is_used &= std::mem::take(&mut self.baton.is_fresh);
        if promise == Promise::ByView {
            self.baton.generation = self.baton.generation.saturating_add(1);
        }
        self.since = Some(now);
        true
    }

    /// Whether the slot can be released to that host now. A baton goes to the owner first: whoever else
    /// asks will soon learn that it is none.
    pub(super) fn may_release(&self, promise: Promise, to: &HostId) -> bool {
        let is_given = !self.baton.is_fresh || self.given_to.is_some();
        let may_ask = self.owner.as_ref() == Some(to) || promise == Promise::ByView && is_given;
        self.phase == Phase::Elsewhere && !self.is_sealing && may_ask
    }

    /// The number of states that the slot has, and their bytes.
    pub(super) fn states(&self) -> (usize, usize) {
        (self.baton.states.len(), self.state_bytes)
    }

    pub(super) fn release(&mut self, slot: Slot, to: &HostId, now: Instant) -> Released {
        let other = self.given_to.clone().filter(|(first, _)| first != to);
        let baton = Baton { is_fresh: self.baton.is_fresh && other.is_none(), ..self.baton.clone() };
        if baton.is_fresh {
            self.given_to = Some((to.clone(), now));
        }
        let given_to = other.filter(|(_, at)| now < *at + KEEP_STATES).map(|(first, _)| first);
        Released { slot, baton, given_to }
    }

    /// Handles that a host has got the baton of that generation.
    pub(super) fn acknowledged(&mut self, by: &HostId, generation: u64) {
        let is_heir = |(first, _): &(HostId, Instant)| first == by || self.owner.as_ref() == Some(by);
        if self.is_unclaimed()
            && self.baton.generation == generation
            && self.given_to.as_ref().is_some_and(is_heir)
        {
            self.baton.is_fresh = false;
        }
    }

    /// Whether the slot has moved, runs nothing, and has no states that its owner has not got.
    pub(super) fn is_drained(&self) -> bool {
        let has_states = self.is_unclaimed() && self.owner.is_some() && !self.baton.states.is_empty();
        self.phase == Phase::Elsewhere && !self.is_sealing && !has_states
    }

    /// Notes that an actor starts. Returns the state that was handed over for its key.
    pub(super) fn started(&mut self, key: &str) -> Option<HandedState> {
        self.running += 1;
        self.baton.is_used = true;
        let handed = self.baton.states.remove(key)?;
        self.state_bytes -= handed.size(key);
        Some(handed)
    }

    /// Notes that an actor has ended. Returns whether that ends the sealing.
    pub(super) fn ended(&mut self) -> bool {
        self.running -= 1;
        self.running == 0 && std::mem::take(&mut self.is_sealing)
    }

    /// Keeps the state of a key for its next actor. Returns false if there is no room.
    pub(super) fn keep_state(&mut self, key: Arc<str>, handed: HandedState) -> bool {
        let bytes = self.state_bytes + handed.size(&key);
        if bytes <= MAX_SLOT_STATES {
            self.state_bytes = bytes;
            self.baton.states.insert(key, handed);
        }
        bytes <= MAX_SLOT_STATES
    }

    /// Drops the states if the slot has moved long ago, or their keys have been `idle` here.
    pub(super) fn drop_old_states(&mut self, idle: Duration, now: Instant) {
        let kept = match self.phase {
            _ if self.state_bytes == 0 => return,
            Phase::Elsewhere if !self.is_sealing => KEEP_STATES,
            Phase::Open => idle,
            _ => return,
        };
        if self.since.is_some_and(|since| now.saturating_duration_since(since) >= kept) {
            self.drop_states();
        }
    }

    fn set_baton(&mut self, baton: Baton) {
        self.state_bytes = baton.states.iter().map(|(key, state)| state.size(key)).sum();
        self.baton = Baton { generation: baton.generation.max(self.baton.generation), ..baton };
        self.given_to = None;
    }

    pub(super) fn drop_states(&mut self) {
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
        (self.asks_all, self.is_handed_over) = (false, false);
        self.asked.clear();
    }

    pub(super) fn add_rival(&mut self, host: &HostId, hearsay_until: Option<Instant>) {
        if !self.rivals.iter().any(|rival| rival.tenure.host == *host) {
            let tenure = Tenure { host: host.clone(), from: u64::MAX, until: u64::MAX };
            self.rivals.push(Rival { tenure, hearsay_until });
        }
    }

    /// Whether it has moved, nothing runs in it, and no other host has its baton yet.
    pub(super) fn is_unclaimed(&self) -> bool {
        self.phase == Phase::Elsewhere && !self.is_sealing && self.baton.is_fresh
    }
}
