//! One slot at one host, and the rules of its hand-over.
//!
//! ```text
//!              the placement assigns it to this host
//!  Elsewhere ─────────────────────────────────────► Waiting ── each previous owner has released it,
//!      ▲                                             │  ▲      is gone (by view), or has no lease
//!      ├───────────── assigned to another ───────────┘  │ by view: out of touch,       │
//!      │                                                │ or another host had it too   ▼
//!      └───────────── assigned to another ──────────────┴─────────────────────────── Open
//! ```
//!
//! In any phase, a slot is *draining* while its actors are being stopped. It is neither opened nor released before they
//! have ended.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::key::StopReason;
use super::messages::{HandedState, HandoffState, Released};
use super::placement::{HostId, OwnershipPeriod, Slot};

mod loss;

pub(super) use self::loss::Loss;

/// The maximum size of the states in one slot, and in one response, in bytes.
pub(super) const MAX_SLOT_STATES: usize = 4 << 20;

/// How long a host keeps the states of a slot that has moved, for the next owner that asks.
const STATE_RETENTION: Duration = Duration::from_secs(30);

/// By view: how long a host that a peer has named may take to appear among the members, or to answer a precaution.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PlacementMode {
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

/// A host that may still run actors in a slot, or hold its states.
#[derive(Debug)]
pub(super) struct PreviousOwner {
    pub(super) period: OwnershipPeriod,
    /// By view: the time until which the slot waits for it even if it is not a member.
    pub(super) grace_until: Option<Instant>,
    /// By view: nothing shows that it had the slot, so the wait ends with the grace period in any case.
    pub(super) is_precaution: bool,
}

/// Which host is responsible for the latest states of a slot that is not open here.
#[derive(Debug, Default)]
enum Custody {
    /// Another host, or none. Any states here are a copy.
    #[default]
    Unknown,
    Held,
    /// This host, until the receiver acknowledges them.
    Sent {
        to: HostId,
        at: Instant,
    },
    Confirmed {
        to: HostId,
        at: Instant,
    },
}

/// The answers that a waiting slot needs before it opens.
#[derive(Debug, Default)]
enum Awaiting {
    #[default]
    PreviousOwners,
    /// By view: this host does not know who had the slot. `asked` is sorted.
    AllHosts { asked: Vec<HostId> },
    /// By view: the host with custody has released the slot.
    Nobody,
}

/// What a host knows of one slot.
#[derive(Default)]
pub(super) struct SlotState {
    pub(super) owner: Option<HostId>,
    pub(super) phase: Phase,
    /// The time from which its states expire.
    since: Option<Instant>,
    running: usize,
    is_draining: bool,

    /// Counts the waits, so that an answer to an earlier wait is not taken for the current one.
    pub(super) wait: u64,
    awaiting: Awaiting,
    pub(super) previous_owners: Vec<PreviousOwner>,
    /// By view: the senders and generations whose `given_to` this wait has followed. Two hosts may name each other.
    followed: Vec<(HostId, u64)>,
    /// States of a lower generation are outdated, because a later owner has not passed its own on.
    min_generation: u64,
    /// Numbered: the same for copies only. A later owner has resigned with all slots released, so it never had states
    /// whose custody is still to be passed on.
    min_copy_generation: u64,

    custody: Custody,
    /// Grows with each owner that opens the slot.
    generation: u64,
    /// Whether any actor has run in the slot, here or on the hosts that handed it over.
    is_used: bool,
    states: BTreeMap<Arc<str>, HandedState>,
    state_bytes: usize,
    /// The sender and the generation of the last fresh hand-off, which may arrive again.
    received: Option<(HostId, u64)>,
    /// The numbers of lost states that the host has not counted yet.
    pub(super) losses: Vec<(Loss, usize)>,
}

/// Changes of the owner.
impl SlotState {
    /// Begins to wait for the previous owners.
    pub(super) fn gain(&mut self, previous: Vec<OwnershipPeriod>, asks_all: bool, min_generation: u64) {
        self.begin_wait(if asks_all {
            Awaiting::AllHosts { asked: Vec::new() }
        } else {
            Awaiting::PreviousOwners
        });
        self.min_generation = min_generation;
        if !self.has_custody() {
            self.custody = Custody::Unknown;
        }
        let owner = |period| PreviousOwner { period, grace_until: None, is_precaution: false };
        self.previous_owners = previous.into_iter().map(owner).collect();
    }

    /// Gives the slot up. This host has owned it up to the placement number `last`.
    pub(super) fn give_up(&mut self, mode: PlacementMode, last: u64, now: Instant) {
        if self.phase == Phase::Open {
            self.custody = Custody::Held;
            if mode == PlacementMode::Numbered {
                self.generation = last;
            }
        }
        self.end_wait(mode);
        (self.phase, self.since, self.is_draining) = (Phase::Elsewhere, Some(now), self.running > 0);
        self.previous_owners.clear();
    }

    /// By view: waits for all other hosts again. The actors stay, unless one of those hosts has had the slot.
    pub(super) fn pause(&mut self) {
        if self.phase == Phase::Open {
            self.custody = Custody::Held;
        }
        self.begin_wait(Awaiting::AllHosts { asked: Vec::new() });
    }

    /// By view: if the slot was never used, forgets that it was opened, and asks hosts that may have had it all along.
    pub(super) fn reconsider_if_unused(&mut self, hosts: &[HostId], is_precaution: bool, now: Instant) {
        if self.is_used || self.phase == Phase::Elsewhere {
            return;
        }
        if self.phase == Phase::Open || matches!(self.awaiting, Awaiting::Nobody) {
            self.begin_wait(Awaiting::PreviousOwners);
        }
        self.custody = Custody::Unknown;
        hosts.iter().for_each(|host| self.add_previous_owner(host, Some(now + GRACE_PERIOD), is_precaution));
    }

    fn begin_wait(&mut self, awaiting: Awaiting) {
        (self.phase, self.awaiting) = (Phase::Waiting, awaiting);
        self.wait += 1;
        self.followed.clear();
    }

    /// Drops the states if another host may have had newer ones.
    fn end_wait(&mut self, mode: PlacementMode) {
        let for_copies = std::mem::take(&mut self.min_copy_generation);
        let min_generation =
            std::mem::take(&mut self.min_generation).max(if self.has_custody() { 0 } else { for_copies });
        if self.generation < min_generation && !(mode == PlacementMode::ByView && self.has_custody()) {
            self.drop_states(Loss::Conflict);
            if mode == PlacementMode::Numbered {
                self.generation = min_generation;
            }
        }
        self.awaiting = Awaiting::PreviousOwners;
    }

    /// Opens the slot if no other host can have it. Returns whether it has.
    pub(super) fn try_open(&mut self, mode: PlacementMode, is_settled: bool, now: Instant) -> bool {
        let is_free =
            matches!(self.awaiting, Awaiting::Nobody) || is_settled && self.previous_owners.is_empty();
        if self.phase != Phase::Waiting || self.is_draining || !is_free {
            return false;
        }
        self.end_wait(mode);
        self.is_used = self.is_used && self.has_custody() || !self.states.is_empty();
        (self.phase, self.since, self.custody) = (Phase::Open, Some(now), Custody::Unknown);
        if mode == PlacementMode::ByView {
            self.generation = self.generation.saturating_add(1);
        }
        true
    }
}

/// The new owner's side of a hand-over.
impl SlotState {
    /// By view: waits for these hosts too, if the slot asks all hosts.
    pub(super) fn ask_all<'h>(&mut self, hosts: impl Iterator<Item = &'h HostId>) {
        for host in hosts {
            let Awaiting::AllHosts { asked } = &mut self.awaiting else { return };
            if let Err(at) = asked.binary_search(host) {
                asked.insert(at, host.clone());
                self.add_previous_owner(host, None, false);
            }
        }
    }

    pub(super) fn add_previous_owner(
        &mut self,
        host: &HostId,
        grace_until: Option<Instant>,
        is_precaution: bool,
    ) {
        match self.previous_owners.iter_mut().find(|owner| owner.period.host == *host) {
            Some(known) => known.is_precaution &= is_precaution,
            None => {
                let period = OwnershipPeriod { host: host.clone(), from: u64::MAX, until: u64::MAX };
                self.previous_owners.push(PreviousOwner { period, grace_until, is_precaution });
            }
        }
    }

    /// Stops waiting for previous owners that have not answered, but cannot be running actors.
    pub(super) fn forget_previous_owners(
        &mut self,
        mode: PlacementMode,
        is_over: impl Fn(&PreviousOwner) -> bool,
    ) {
        for owner in self.previous_owners.extract_if(.., |owner| is_over(owner)) {
            let generation = if mode == PlacementMode::Numbered { owner.period.from } else { u64::MAX };
            if self.phase == Phase::Waiting {
                self.min_generation = self.min_generation.max(generation);
            }
        }
    }

    /// Numbered: stops waiting for previous owners that have recorded the release of all slots in the register.
    pub(super) fn forget_released(&mut self, is_released: impl Fn(&OwnershipPeriod) -> bool) {
        for owner in self.previous_owners.extract_if(.., |owner| is_released(&owner.period)) {
            self.min_copy_generation = self.min_copy_generation.max(owner.period.from);
        }
    }

    /// Clears `is_fresh` if this hand-off has arrived before.
    pub(super) fn deduplicate(&mut self, from: &HostId, handoff: &mut HandoffState) {
        if handoff.is_fresh {
            let this = Some((from.clone(), handoff.generation));
            handoff.is_fresh = std::mem::replace(&mut self.received, this.clone()) != this;
        }
    }

    /// Numbered: handles the release by a previous owner.
    pub(super) fn receive_numbered(&mut self, from: &HostId, handoff: HandoffState) {
        self.previous_owners.retain(|owner| owner.period.host != *from);
        let is_later = (handoff.generation, handoff.is_fresh) >= (self.generation, self.has_custody());
        if self.phase == Phase::Waiting && is_later {
            self.adopt(handoff);
        } else if handoff.is_fresh {
            self.lose(Loss::Conflict, handoff.states.len());
        }
    }

    /// By view: handles the release by a previous owner, which may have `given_to` another host before. Returns whether
    /// both hosts have used the slot concurrently. The actors here must then stop.
    pub(super) fn receive_by_view(
        &mut self,
        from: &HostId,
        mut handoff: HandoffState,
        given_to: Option<HostId>,
        now: Instant,
    ) -> bool {
        self.previous_owners.retain(|owner| owner.period.host != *from);
        let (is_open, hint) = (self.phase == Phase::Open, (from.clone(), handoff.generation));
        // That host may have answered before it received the slot, so it is asked again.
        if let Some(next) = given_to.filter(|_| !is_open && !self.followed.contains(&hint)) {
            self.followed.push(hint);
            self.add_previous_owner(&next, Some(now + GRACE_PERIOD), false);
        }
        let has_used = self.running > 0 || self.is_used && (is_open || self.has_custody());
        if handoff.is_fresh && handoff.is_used {
            // Only after a pause of this host are the other host's states known to be the newer ones.
            if has_used && is_open {
                self.lose(Loss::Conflict, std::mem::take(&mut handoff.states).len());
            }
            self.adopt(handoff);
            (self.phase, self.awaiting, self.is_draining) =
                (Phase::Waiting, Awaiting::Nobody, self.running > 0);
            return has_used;
        }
        if !is_open {
            if handoff.is_fresh {
                self.awaiting = Awaiting::Nobody;
            }
            if !has_used && (handoff.is_fresh, handoff.generation) >= (self.has_custody(), self.generation) {
                self.adopt(handoff);
            }
        }
        false
    }

    /// Whether this host should take custody of a hand-off that arrives after the slot has moved on. Its sender would
    /// otherwise refer the next owner to this host, which may have left by then.
    pub(super) fn forwards(&self, mode: PlacementMode, handoff: &HandoffState) -> bool {
        let is_latest = mode == PlacementMode::ByView || handoff.generation >= self.generation;
        self.phase == Phase::Elsewhere && handoff.is_fresh && is_latest && !self.is_responsible()
    }

    pub(super) fn adopt(&mut self, handoff: HandoffState) {
        self.drop_states(Loss::Conflict);
        self.state_bytes = handoff.states.iter().map(|(key, state)| state.size(key)).sum();
        self.generation = self.generation.max(handoff.generation);
        (self.states, self.is_used) = (handoff.states, handoff.is_used);
        self.custody = if handoff.is_fresh { Custody::Held } else { Custody::Unknown };
    }
}

/// The previous owner's side of a hand-over.
impl SlotState {
    /// Whether the slot can be released to that host now. Custody goes only to the owner, because any other host that
    /// asks will soon learn that it is not the owner.
    pub(super) fn may_release(&self, mode: PlacementMode, to: &HostId) -> bool {
        let may_ask = self.owner.as_ref() == Some(to) || mode == PlacementMode::ByView && !self.has_custody();
        self.phase == Phase::Elsewhere && !self.is_draining && may_ask
    }

    pub(super) fn release(&mut self, slot: Slot, to: &HostId, now: Instant) -> Released {
        let given_to = match &self.custody {
            Custody::Sent { to: first, at } | Custody::Confirmed { to: first, at } => {
                (first != to && now < *at + STATE_RETENTION).then(|| first.clone())
            }
            Custody::Unknown | Custody::Held => None,
        };
        let is_fresh =
            self.has_custody() || matches!(&self.custody, Custody::Sent { to: first, .. } if first == to);
        if is_fresh {
            self.custody = Custody::Sent { to: to.clone(), at: now };
            // If that host returns the slot once more, it is no repetition.
            self.received.take_if(|(from, _)| from == to);
        }
        let (generation, is_used, states) = (self.generation, self.is_used, self.states.clone());
        Released { slot, handoff: HandoffState { generation, is_fresh, is_used, states }, given_to }
    }

    pub(super) fn acknowledged(&mut self, by: &HostId, generation: u64) {
        if let Custody::Sent { to, at } = &self.custody
            && self.generation == generation
            && (to == by || self.owner.as_ref() == Some(by))
        {
            self.custody = Custody::Confirmed { to: to.clone(), at: *at };
        }
    }

    /// Whether the slot has moved, runs nothing, and no other host has confirmed its custody.
    pub(super) fn is_unclaimed(&self) -> bool {
        self.phase == Phase::Elsewhere && !self.is_draining && self.is_responsible()
    }

    /// Whether the slot has moved, runs nothing, and has no states that this host is responsible for.
    pub(super) fn is_drained(&self) -> bool {
        self.phase == Phase::Elsewhere && !self.is_draining && self.held_states() == 0
    }
}

/// Actors and their states.
impl SlotState {
    pub(super) fn is_used(&self) -> bool {
        self.is_used
    }

    pub(super) fn has_custody(&self) -> bool {
        matches!(self.custody, Custody::Held)
    }

    fn is_responsible(&self) -> bool {
        self.phase == Phase::Open || matches!(self.custody, Custody::Held | Custody::Sent { .. })
    }

    /// The number of states without an actor that this host is responsible for.
    pub(super) fn held_states(&self) -> usize {
        if self.is_responsible() { self.states.len() } else { 0 }
    }

    pub(super) fn state_bytes(&self) -> usize {
        self.state_bytes
    }

    pub(super) fn states(&self) -> &BTreeMap<Arc<str>, HandedState> {
        &self.states
    }

    /// Records the start of an actor. Returns the state that was handed over for its key.
    pub(super) fn started(&mut self, key: &str) -> Option<HandedState> {
        self.running += 1;
        self.is_used = true;
        let handed = self.states.remove(key)?;
        self.state_bytes -= handed.size(key);
        Some(handed)
    }

    /// Records the end of an actor. Returns whether the slot has finished draining.
    pub(super) fn ended(&mut self) -> bool {
        self.running -= 1;
        self.running == 0 && std::mem::take(&mut self.is_draining)
    }

    /// Counts the age of the states from now, because they have only just become available.
    pub(super) fn reset_age(&mut self, now: Instant) {
        self.since = Some(now);
    }

    /// Keeps the state of a key for its next actor.
    pub(super) fn keep_state(&mut self, key: Arc<str>, handed: HandedState) {
        self.state_bytes += handed.size(&key);
        self.states.insert(key, handed);
        self.shrink_to(MAX_SLOT_STATES);
    }

    /// Drops the largest states until the rest fits.
    pub(super) fn shrink_to(&mut self, max_bytes: usize) {
        if self.state_bytes <= max_bytes {
            return;
        }
        let mut sizes: Vec<_> =
            self.states.iter().map(|(key, state)| (state.size(key), key.clone())).collect();
        sizes.sort_unstable();
        while let Some((size, key)) = sizes.pop().filter(|_| self.state_bytes > max_bytes) {
            self.states.remove(&key);
            self.state_bytes -= size;
            self.lose(Loss::TooLarge, self.is_responsible().into());
        }
    }

    /// Drops the states that the new owner has not fetched for a long time.
    pub(super) fn expire_if_moved(&mut self, now: Instant) {
        if self.phase == Phase::Elsewhere && !self.is_draining && self.is_older_than(STATE_RETENTION, now) {
            self.drop_states(Loss::NoSuccessor);
        }
    }

    /// Drops the states whose keys have had no request for the idle time. Returns their number.
    pub(super) fn expire_if_idle(&mut self, idle: Duration, now: Instant) -> usize {
        if self.phase != Phase::Open || !self.is_older_than(idle, now) {
            return 0;
        }
        self.state_bytes = 0;
        std::mem::take(&mut self.states).len()
    }

    fn is_older_than(&self, age: Duration, now: Instant) -> bool {
        self.state_bytes > 0 && self.since.is_some_and(|since| now.saturating_duration_since(since) >= age)
    }

    /// Drops all states. Those that are only copies are no loss.
    pub(super) fn drop_states(&mut self, loss: Loss) {
        self.lose(loss, self.held_states());
        self.states.clear();
        self.state_bytes = 0;
    }

    fn lose(&mut self, loss: Loss, states: usize) {
        self.losses.extend((states > 0).then_some((loss, states)));
    }
}
