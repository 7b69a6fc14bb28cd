//! The two sides of a slot's handoff from its previous owner to its new owner.

use std::time::Instant;

use super::conflict::Winner;
use super::{
    Awaiting, Custody, GRACE_PERIOD, Phase, PlacementMode, PreviousOwner, STATE_RETENTION, SlotAction,
    SlotState,
};
use crate::keyed::handoff::messages::{HandoffState, Released};
use crate::keyed::key::StopReason;
use crate::keyed::reporting::loss::Loss;
use crate::placement::hashing::{HostId, Slot};
use crate::placement::versions::OwnershipPeriod;

/// Methods that the slot's new owner uses during a handoff.
impl SlotState {
    /// Adds each of `hosts` to the slot's previous owners, unless that host has already been asked to release
    /// the slot. Applies only while the slot is waiting for a release from all other hosts. Used only in
    /// best-effort placement.
    pub(crate) fn ask_all<'h>(&mut self, hosts: impl Iterator<Item = &'h HostId>) {
        for host in hosts {
            let Awaiting::AllHosts { asked } = &mut self.awaiting else { return };
            if let Err(at) = asked.binary_search(host) {
                asked.insert(at, host.clone());
                self.add_previous_owner(host, None, false);
            }
        }
    }

    pub(crate) fn add_previous_owner(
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

    /// Stops waiting for the previous owners for which `is_over` returns `true`. These hosts have not
    /// responded, but can no longer be running actors.
    pub(crate) fn forget_previous_owners(
        &mut self,
        mode: PlacementMode,
        is_over: impl Fn(&PreviousOwner) -> bool,
    ) {
        for owner in self.previous_owners.extract_if(.., |owner| is_over(owner)) {
            let generation = if mode == PlacementMode::Fenced { owner.period.from } else { u64::MAX };
            if self.phase == Phase::Waiting {
                self.min_generation = self.min_generation.max(generation);
            }
        }
    }

    /// Stops waiting for each previous owner that has released all its slots, according to the lease store.
    /// Used only in fenced placement.
    pub(crate) fn forget_released(&mut self, is_released: impl Fn(&OwnershipPeriod) -> bool) {
        for owner in self.previous_owners.extract_if(.., |owner| is_released(&owner.period)) {
            self.min_copy_generation = self.min_copy_generation.max(owner.period.from);
        }
    }

    /// Clears `handoff.is_fresh` if the same handoff was already received, so that a duplicate is treated as
    /// a mere copy.
    pub(crate) fn deduplicate(&mut self, from: &HostId, handoff: &mut HandoffState) {
        if handoff.is_fresh {
            let this = Some((from.clone(), handoff.generation));
            handoff.is_fresh = std::mem::replace(&mut self.received, this.clone()) != this;
        }
    }

    /// Handles a previous owner's release of the slot in fenced placement.
    pub(crate) fn receive_fenced(&mut self, from: &HostId, handoff: HandoffState) {
        self.previous_owners.retain(|owner| owner.period.host != *from);
        let is_later = (handoff.generation, handoff.is_fresh) >= (self.generation, self.has_custody());
        if self.phase == Phase::Waiting && is_later {
            self.adopt(handoff);
        } else if handoff.is_fresh {
            self.lose(Loss::Conflict, handoff.states.len());
        }
    }

    /// Handles a previous owner's release of the slot in best-effort placement. `given_to` is the host to
    /// which that owner has already handed the slot, if any.
    ///
    /// If both hosts have used the slot concurrently, returns the action that completes the resolution of that
    /// conflict. Without a `winner`, the previous owner's keys are unknown, so all local actors must stop.
    pub(crate) fn receive_by_view(
        &mut self,
        from: &HostId,
        handoff: HandoffState,
        given_to: Option<HostId>,
        winner: Option<Winner>,
        now: Instant,
    ) -> Option<SlotAction> {
        self.previous_owners.retain(|owner| owner.period.host != *from);
        let is_open = self.phase == Phase::Open;
        let hint = (from.clone(), handoff.generation);
        // That host may have answered before it received the slot, so it is asked again.
        if let Some(next) = given_to.filter(|_| !is_open && !self.followed.contains(&hint)) {
            self.followed.push(hint);
            self.add_previous_owner(&next, Some(now + GRACE_PERIOD), false);
        }
        let has_used = self.running > 0 || self.is_used && (is_open || self.has_custody());
        if handoff.is_fresh && handoff.is_used {
            (self.phase, self.awaiting) = (Phase::Waiting, Awaiting::Nobody);
            self.is_draining = self.running > 0;
            if let Some(winner) = winner.filter(|_| has_used) {
                return Some(self.merge(handoff, winner.is_sender(is_open)));
            }
            self.adopt(handoff);
            return has_used.then_some(SlotAction::Stop(StopReason::Replaced));
        }
        if !is_open {
            if handoff.is_fresh {
                self.awaiting = Awaiting::Nobody;
            }
            if !has_used && (handoff.is_fresh, handoff.generation) >= (self.has_custody(), self.generation) {
                self.adopt(handoff);
            }
        }
        None
    }

    /// Returns whether this host should accept a late handoff for a slot that it no longer owns. This host
    /// then passes the states on to the slot's next owner.
    ///
    /// If this host ignored the handoff, the previous owner would redirect the next owner to this host. By
    /// then, this host may have left.
    pub(crate) fn forwards(&self, handoff: &HandoffState) -> bool {
        self.phase == Phase::Elsewhere && handoff.is_fresh && !self.is_responsible()
    }

    /// Takes over a late handoff. Outdated states are counted as lost here, because their sender stops being
    /// responsible for them.
    pub(crate) fn receive_late(&mut self, mode: PlacementMode, handoff: HandoffState) {
        if mode == PlacementMode::ByView || handoff.generation >= self.generation {
            self.adopt(handoff);
        } else if handoff.is_fresh {
            self.lose(Loss::Conflict, handoff.states.len());
        }
    }

    fn adopt(&mut self, handoff: HandoffState) {
        self.drop_states(Loss::Conflict);
        self.state_bytes = handoff.states.iter().map(|(key, state)| state.size(key)).sum();
        self.generation = self.generation.max(handoff.generation);
        (self.states, self.is_used) = (handoff.states, handoff.is_used);
        self.custody = if handoff.is_fresh { Custody::Held } else { Custody::Unknown };
    }
}

/// Methods that the slot's previous owner uses during a handoff.
impl SlotState {
    /// Returns whether the slot can be released to the host `to` now. Only the slot's current owner may take
    /// over responsibility for the actor states. Any other host that requests the slot will soon learn that
    /// it is not the owner.
    pub(crate) fn may_release(&self, mode: PlacementMode, to: &HostId) -> bool {
        let may_ask = self.owner.as_ref() == Some(to) || mode == PlacementMode::ByView && !self.has_custody();
        self.phase == Phase::Elsewhere && !self.is_draining && may_ask
    }

    pub(crate) fn release(&mut self, slot: Slot, to: &HostId, now: Instant) -> Released {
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
            // If that host hands the slot back later, the handoff must not count as a duplicate.
            self.received.take_if(|(from, _)| from == to);
        }
        let generation = self.generation;
        let is_used = self.is_used;
        let states = self.states.clone();
        Released { slot, handoff: HandoffState { generation, is_fresh, is_used, states }, given_to }
    }

    pub(crate) fn acknowledged(&mut self, by: &HostId, generation: u64) {
        if let Custody::Sent { to, at } = &self.custody
            && self.generation == generation
            && (to == by || self.owner.as_ref() == Some(by))
        {
            self.custody = Custody::Confirmed { to: to.clone(), at: *at };
        }
    }

    /// Returns whether the slot has moved away and its actors have stopped, but no other host has
    /// acknowledged the handoff yet.
    pub(crate) fn is_unclaimed(&self) -> bool {
        self.phase == Phase::Elsewhere && !self.is_draining && self.is_responsible()
    }

    /// Returns whether this host is finished with the slot: the slot has moved away, its actors have stopped,
    /// and no actor states remain to be handed off.
    pub(crate) fn is_drained(&self) -> bool {
        self.phase == Phase::Elsewhere && !self.is_draining && self.held_states() == 0
    }
}
