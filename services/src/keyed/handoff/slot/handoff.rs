//! The two sides of a slot's handoff from its previous owner to its new owner.
//!
//! A *fresh* handoff transfers the slot's custody. Any other handoff is only a copy.

use std::sync::Arc;
use std::time::Instant;

use super::{
    Awaiting, Custody, GRACE_PERIOD, HandoffId, Phase, PlacementMode, PreviousOwner, STATE_RETENTION,
    SlotAction, SlotState,
};
use crate::keyed::handoff::messages::{HandoffState, Released};
use crate::keyed::saved_state::SavedState;
use crate::placement::hashing::{HostId, Slot};

/// Methods that the slot's new owner uses during a handoff.
impl SlotState {
    /// Adds each of `hosts` to the slot's previous owners, unless that host has already been asked to release
    /// the slot. Applies only while the slot is waiting for a release from all other hosts. Used only in
    /// best-effort placement.
    pub(crate) fn wait_for_all<'h>(&mut self, hosts: impl Iterator<Item = &'h HostId>) {
        for host in hosts {
            let Awaiting::AllHosts { asked } = &mut self.awaiting else { return };
            if let Err(index) = asked.binary_search(host) {
                asked.insert(index, host.clone());
                self.add_previous_owner(host, None);
            }
        }
    }

    /// Makes the slot wait until `host` has released it.
    pub(crate) fn add_previous_owner(&mut self, host: &HostId, grace_until: Option<Instant>) {
        match self.previous_owners.iter_mut().find(|owner| owner.period.host == *host) {
            Some(owner) => owner.is_precaution = false,
            None => self.previous_owners.push(PreviousOwner::unlisted(host, grace_until)),
        }
    }

    /// Makes the slot wait for `host` as a precaution, unless the slot already waits for that host.
    pub(super) fn add_possible_owner(&mut self, host: &HostId, grace_until: Option<Instant>) {
        let is_known = self.previous_owners.iter().any(|owner| owner.period.host == *host);
        if !is_known {
            let owner = PreviousOwner { is_precaution: true, ..PreviousOwner::unlisted(host, grace_until) };
            self.previous_owners.push(owner);
        }
    }

    /// Clears `handoff.is_fresh` if the same handoff was already received, so that a duplicate is treated as
    /// a mere copy.
    pub(crate) fn deduplicate(&mut self, sender: &HostId, handoff: &mut HandoffState) {
        if !handoff.is_fresh {
            return;
        }

        let id = HandoffId { sender: sender.clone(), generation: handoff.generation };
        if self.last_handoff.as_ref() == Some(&id) {
            handoff.is_fresh = false;
        } else {
            self.last_handoff = Some(id);
        }
    }

    /// Adds the keys that a handoff names. A copy is ignored if the slot is open, because its actors may have run since.
    pub(crate) fn receive_keys(&mut self, handoff: &HandoffState, now: Instant) {
        for (key, state) in &handoff.states {
            if state.is_placeholder() && (handoff.is_fresh || self.phase != Phase::Open) {
                self.resumable.insert(key.clone(), state.last_request.unwrap_or(now));
            } else if handoff.is_fresh {
                self.refused_states.insert(key.clone(), state.clone());
            }
        }
    }

    /// Handles a previous owner's release of the slot in fenced placement.
    pub(crate) fn receive_fenced(&mut self, sender: &HostId, handoff: &HandoffState) {
        self.previous_owners.retain(|owner| owner.period.host != *sender);

        let is_preferred = if handoff.generation == self.generation {
            // Within one generation, the handoff wins, unless it is only a copy and this host has custody.
            handoff.is_fresh || !self.has_custody()
        } else {
            handoff.generation > self.generation
        };
        if self.phase == Phase::Waiting && is_preferred {
            self.adopt(handoff);
        }
    }

    /// Handles a previous owner's release of the slot in best-effort placement. `given_to` is the host to
    /// which that owner has already handed the slot, if any.
    ///
    /// Returns an action if both hosts have used the slot concurrently.
    pub(crate) fn receive_by_view(
        &mut self,
        sender: &HostId,
        handoff: &HandoffState,
        given_to: Option<HostId>,
        now: Instant,
    ) -> Option<SlotAction> {
        self.previous_owners.retain(|owner| owner.period.host != *sender);
        let is_open = self.phase == Phase::Open;
        if !is_open && let Some(next_owner) = given_to {
            let redirect = HandoffId { sender: sender.clone(), generation: handoff.generation };
            self.follow_redirect(redirect, &next_owner, now);
        }

        if handoff.is_fresh && handoff.is_used {
            return self.receive_used_slot(handoff);
        }
        // The handoff is a mere copy, or the slot was unused. Neither affects a slot that is already open.
        if is_open {
            return None;
        }

        if handoff.is_fresh {
            self.awaiting = Awaiting::Nobody;
        }
        // Without fencing, generations do not reliably order the owners, so the custody always wins over a copy.
        let is_preferred = if handoff.is_fresh == self.has_custody() {
            handoff.generation >= self.generation
        } else {
            handoff.is_fresh
        };
        if is_preferred && !self.is_used_here() {
            self.adopt(handoff);
        }
        None
    }

    /// Waits for the host to which a previous owner has given the slot. That host may have responded before it
    /// received the slot, so it is asked again.
    fn follow_redirect(&mut self, redirect: HandoffId, next_owner: &HostId, now: Instant) {
        if !self.followed_redirects.contains(&redirect) {
            self.followed_redirects.push(redirect);
            self.add_previous_owner(next_owner, Some(now + GRACE_PERIOD));
        }
    }

    /// Takes custody of a slot in which the sender has run actors. If this host has used the slot too, returns the
    /// action that resolves the conflict.
    fn receive_used_slot(&mut self, handoff: &HandoffState) -> Option<SlotAction> {
        let is_conflict = self.is_used_here();
        self.phase = Phase::Waiting;
        self.awaiting = Awaiting::Nobody;
        self.is_draining = self.running_actors > 0;

        self.adopt(handoff);
        is_conflict.then_some(SlotAction::Restart)
    }

    /// Returns whether this host runs actors in the slot, or has the latest results of actors that have run.
    fn is_used_here(&self) -> bool {
        let has_latest_states = self.phase == Phase::Open || self.has_custody();
        self.running_actors > 0 || (self.is_used && has_latest_states)
    }

    /// Returns whether this host should accept a late handoff for a slot that it no longer owns. This host
    /// then passes the slot on to the slot's next owner.
    ///
    /// If this host ignored the handoff, the previous owner would redirect the next owner to this host. By
    /// then, this host may have left.
    pub(crate) fn must_forward(&self, handoff: &HandoffState) -> bool {
        self.phase == Phase::Elsewhere && handoff.is_fresh && !self.is_responsible()
    }

    /// Takes over a late handoff, unless it is outdated.
    pub(crate) fn receive_late(&mut self, mode: PlacementMode, handoff: &HandoffState) {
        if mode == PlacementMode::BestEffort || handoff.generation >= self.generation {
            self.adopt(handoff);
        }
    }

    fn adopt(&mut self, handoff: &HandoffState) {
        self.generation = self.generation.max(handoff.generation);
        self.is_used = handoff.is_used;
        self.custody = if handoff.is_fresh { Custody::Held } else { Custody::Unknown };
    }
}

/// Methods that the slot's previous owner uses during a handoff.
impl SlotState {
    /// Returns whether the slot can be released to `requester` now. Only the slot's current owner may take
    /// over the custody. Any other host that requests the slot will soon learn that
    /// it is not the owner.
    pub(crate) fn may_release(&self, mode: PlacementMode, requester: &HostId) -> bool {
        let is_owner = self.owner.as_ref() == Some(requester);
        // Without custody, a release transfers no responsibility, so best-effort placement responds to any host.
        let responds_to_any_host = mode == PlacementMode::BestEffort && !self.has_custody();
        self.phase == Phase::Elsewhere && !self.is_draining && (is_owner || responds_to_any_host)
    }

    /// Returns the contents of a handoff.
    pub(crate) fn states(&self) -> impl Iterator<Item = (Arc<str>, SavedState)> {
        let placeholders =
            self.resumable.iter().map(|(key, time)| (key.clone(), SavedState::placeholder(*time)));
        self.refused_states.clone().into_iter().chain(placeholders)
    }

    /// Releases the slot to `requester`. The resumable keys also stay here, because the response may get lost.
    pub(crate) fn release(&mut self, slot: Slot, requester: &HostId, now: Instant) -> Released {
        let given_to = self.recent_receiver(now).filter(|receiver| *receiver != requester).cloned();

        let is_repetition = matches!(&self.custody, Custody::Sent { receiver, .. } if receiver == requester);
        let is_fresh = self.has_custody() || is_repetition;
        if is_fresh {
            self.custody = Custody::Sent { receiver: requester.clone(), sent_at: now };
            // If that host hands the slot back later, the handoff must not count as a duplicate.
            self.last_handoff.take_if(|handoff| handoff.sender == *requester);
        }

        let handoff = HandoffState {
            generation: self.generation,
            is_fresh,
            is_used: self.is_used,
            states: self.states().collect(),
        };
        Released { slot, handoff, given_to }
    }

    /// Returns the host to which this host has sent the slot within `STATE_RETENTION`.
    fn recent_receiver(&self, now: Instant) -> Option<&HostId> {
        match &self.custody {
            Custody::Sent { receiver, sent_at } | Custody::Confirmed { receiver, sent_at } => {
                (now < *sent_at + STATE_RETENTION).then_some(receiver)
            }
            Custody::Unknown | Custody::Held => None,
        }
    }

    /// Ends this host's responsibility for the slot, if `host` is the handoff's receiver or the slot's owner.
    pub(crate) fn record_acknowledgement(&mut self, host: &HostId, generation: u64) {
        let Custody::Sent { receiver, sent_at } = &self.custody else { return };
        let may_acknowledge = receiver == host || self.owner.as_ref() == Some(host);
        if may_acknowledge && generation == self.generation {
            self.custody = Custody::Confirmed { receiver: receiver.clone(), sent_at: *sent_at };
            self.clear_keys();
        }
    }

    /// Returns whether the slot has moved away and its actors have stopped, but no other host has
    /// acknowledged the handoff yet.
    pub(crate) fn is_unclaimed(&self) -> bool {
        self.phase == Phase::Elsewhere && !self.is_draining && self.is_responsible()
    }

    /// Returns whether this host is finished with the slot: the slot has moved away, its actors have stopped,
    /// and no resumable keys remain to be handed off.
    pub(crate) fn is_drained(&self) -> bool {
        self.phase == Phase::Elsewhere && !self.is_draining && self.held_keys() == 0
    }
}
