//! The state machine of one slot on one host, including its handoff.
//!
//! ```text
//!              the placement assigns it to this host
//!  Elsewhere ─────────────────────────────────────► Waiting ── each previous owner has released it,
//!      ▲                                             │  ▲      is gone (best-effort), or has no lease
//!      ├───────────── assigned to another ───────────┘  │ best-effort: lost contact,   │
//!      │                                                │ or another host had it too   ▼
//!      └───────────── assigned to another ──────────────┴─────────────────────────── Open
//! ```
//!
//! In any phase, a slot is *draining* while its actors are being stopped. A draining slot is neither opened
//! nor released.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::keyed::key::StopReason;
use crate::keyed::reporting::loss::Loss;
use crate::keyed::saved_state::{HandedState, MIN_EXPIRY_INTERVAL};
use crate::placement::hashing::HostId;
use crate::placement::versions::OwnershipPeriod;

pub(crate) mod conflict;
mod handoff;
mod states;

/// How long a host keeps the actor states of a slot that has moved away, so that the slot's next owner can
/// fetch them.
pub(crate) const STATE_RETENTION: Duration = Duration::from_secs(30);

/// How long a slot's new owner waits for a possible previous owner that might never respond. Used only in
/// best-effort placement, and only in two cases:
///
/// - The previous owner's node is not a known member yet.
/// - The previous owner was asked to release the slot only as a precaution.
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlacementMode {
    ByView,
    Fenced,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Elsewhere,
    Waiting,
    Open,
}

/// An action that the host must apply to the keys of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlotAction {
    /// Allow actors to start and to begin requests.
    Open,
    /// Keep the actors, but do not poll them.
    Pause,
    Stop(StopReason),
    /// Stop the actors, because the sender of a handoff has used the slot too. If a key has both an actor and
    /// a state from that sender, keep only the winner's state.
    ResolveConflict {
        sender_wins: bool,
    },
}

/// A previous owner of a slot. Such a host may still be running actors in the slot, or may still hold their
/// saved states.
#[derive(Debug)]
pub(crate) struct PreviousOwner {
    pub(crate) period: OwnershipPeriod,
    /// Until this time, the slot waits for this previous owner even if its node is not a known member. Used
    /// only in best-effort placement.
    pub(crate) grace_until: Option<Instant>,
    /// Whether the previous owner is asked to release the slot only as a precaution, without evidence that it
    /// ever owned the slot. If so, the new owner stops waiting for it when the grace period ends. Used only
    /// in best-effort placement.
    pub(crate) is_precaution: bool,
}

/// Tracks which host is responsible for a slot's latest actor states. That host is said to have custody of
/// the states. Applies only while the slot is not open on this host.
#[derive(Debug, Default)]
enum Custody {
    /// This host is not responsible for the slot's actor states. Any states that it stores are only a copy.
    #[default]
    Unknown,
    Held,
    /// This host has sent the slot's actor states to another host, and stays responsible for them until the
    /// receiver acknowledges them.
    Sent {
        to: HostId,
        at: Instant,
    },
    Confirmed {
        to: HostId,
        at: Instant,
    },
}

/// The hosts that must release a slot before this host can open it.
#[derive(Debug, Default)]
enum Awaiting {
    #[default]
    PreviousOwners,
    /// All other hosts must release the slot, because its previous owner is unknown. `asked` is the sorted
    /// list of hosts asked so far. Used only in best-effort placement.
    AllHosts { asked: Vec<HostId> },
    /// No other host needs to release the slot. The host that was responsible for the slot's actor states has
    /// already handed them off. Used only in best-effort placement.
    Nobody,
}

/// The state of one slot on one host.
#[derive(Default)]
pub(crate) struct SlotState {
    pub(crate) owner: Option<HostId>,
    pub(crate) phase: Phase,
    /// The time from which the expiry of the slot's saved actor states is measured.
    since: Option<Instant>,
    /// The time before which none of the saved states can be idle for too long.
    next_expiry: Option<Instant>,
    running: usize,
    is_draining: bool,

    /// A counter that is incremented each time the slot starts waiting for its previous owners. Used to
    /// recognize late responses to requests from an earlier wait.
    pub(crate) wait: u64,
    awaiting: Awaiting,
    pub(crate) previous_owners: Vec<PreviousOwner>,
    /// The redirects that this host has followed during the current wait, as pairs of sender and generation.
    /// A redirect is a release response that names another previous owner in `given_to`. Each redirect is
    /// followed only once, which prevents a loop when two hosts redirect to each other. Used only in
    /// best-effort placement.
    followed: Vec<(HostId, u64)>,
    /// The lowest handoff generation whose actor states are still valid. After the earlier generations, the
    /// slot had an owner that did not hand off its own states. States from those generations are therefore
    /// stale.
    min_generation: u64,
    /// The lowest handoff generation for which a copy of actor states is still valid. Used only in fenced
    /// placement.
    ///
    /// A later owner of the slot may have produced newer states than the copy. The value is therefore raised
    /// when such an owner has released all its slots and left.
    ///
    /// The limit applies only to copies. If another host is still responsible for the states, the later owner
    /// never received them.
    min_copy_generation: u64,

    custody: Custody,
    /// A counter that increases each time a new owner opens the slot.
    generation: u64,
    /// Whether any actor has run in the slot, on this host or on the hosts that handed it off.
    is_used: bool,
    states: BTreeMap<Arc<str>, HandedState>,
    state_bytes: usize,
    /// The sender and generation of the last handoff that made this host responsible for the slot's states.
    /// Used to detect duplicate handoffs.
    received: Option<(HostId, u64)>,
    /// The losses of actor states that the host has not reported yet, as pairs of reason and count.
    pub(crate) losses: Vec<(Loss, usize)>,
}

/// Methods that handle changes in the slot's ownership.
impl SlotState {
    /// Takes ownership of the slot, and starts waiting for the previous owners.
    pub(crate) fn gain(&mut self, previous: Vec<OwnershipPeriod>, asks_all: bool, min_generation: u64) {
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

    /// Gives up ownership of the slot. `last` is the last placement version in which this host owned it.
    pub(crate) fn give_up(&mut self, mode: PlacementMode, last: u64, now: Instant) {
        if self.phase == Phase::Open {
            self.custody = Custody::Held;
            if mode == PlacementMode::Fenced {
                self.generation = last;
            }
        }
        self.end_wait(mode);
        (self.phase, self.since, self.is_draining) = (Phase::Elsewhere, Some(now), self.running > 0);
        self.previous_owners.clear();
    }

    /// Pauses the slot until all other hosts have confirmed that they do not own it. The slot's actors are
    /// kept, unless another host turns out to have used the slot. Used only in best-effort placement.
    pub(crate) fn pause(&mut self) {
        if self.phase == Phase::Open {
            self.custody = Custody::Held;
        }
        self.begin_wait(Awaiting::AllHosts { asked: Vec::new() });
    }

    /// Returns the slot to the `Waiting` phase, because one of `hosts` may still own it. The slot then waits
    /// until those hosts have released it.
    ///
    /// Does nothing if an actor has already run in the slot, or if the slot is assigned to another host. Used
    /// only in best-effort placement.
    pub(crate) fn reconsider_if_unused(&mut self, hosts: &[HostId], is_precaution: bool, now: Instant) {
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

    /// Stops waiting for the slot's previous owners. Drops the slot's saved actor states if another host may
    /// have had newer states.
    fn end_wait(&mut self, mode: PlacementMode) {
        let for_all = std::mem::take(&mut self.min_generation);
        let for_copies = std::mem::take(&mut self.min_copy_generation);
        let min_generation = if self.has_custody() { for_all } else { for_all.max(for_copies) };
        if self.generation < min_generation && !(mode == PlacementMode::ByView && self.has_custody()) {
            self.drop_states(Loss::Conflict);
            if mode == PlacementMode::Fenced {
                // The limit for copies must not raise the generation. The original states may still be on
                // their way, and would then look outdated to this host and to the slot's next owner.
                self.generation = self.generation.max(for_all);
            }
        }
        self.awaiting = Awaiting::PreviousOwners;
    }

    /// Closes an open slot until its states have been recovered again. `number` is the current placement version.
    pub(crate) fn reopen(&mut self, mode: PlacementMode, number: u64) {
        if mode == PlacementMode::ByView {
            return self.pause();
        }
        (self.custody, self.generation) = (Custody::Held, number);
        self.begin_wait(Awaiting::PreviousOwners);
    }

    /// Returns whether the slot is waiting, although no other host can own it.
    pub(crate) fn is_free(&self, is_settled: bool) -> bool {
        let is_released =
            matches!(self.awaiting, Awaiting::Nobody) || is_settled && self.previous_owners.is_empty();
        self.phase == Phase::Waiting && !self.is_draining && is_released
    }

    /// Returns whether the slot has no handoff in progress, and no loss to report.
    pub(crate) fn is_settled(&self) -> bool {
        self.phase != Phase::Waiting
            && self.previous_owners.is_empty()
            && !self.is_unclaimed()
            && self.losses.is_empty()
    }

    pub(crate) fn open(&mut self, mode: PlacementMode, now: Instant) {
        self.end_wait(mode);
        self.is_used = self.is_used && self.has_custody() || !self.states.is_empty();
        (self.phase, self.since, self.custody) = (Phase::Open, Some(now), Custody::Unknown);
        if mode == PlacementMode::ByView {
            self.generation = self.generation.saturating_add(1);
        }
        // The actors of `resume_after_move` get time to start, however old their states are.
        self.next_expiry = Some(now + MIN_EXPIRY_INTERVAL);
    }
}
