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
//!
//! The *generation* increases with each owner, and so shows which of two handoffs is newer. In best-effort placement,
//! each owner adds one when it opens the slot. In fenced placement, the generation is the last placement version in
//! which the owner had the slot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::keyed::key::StopReason;
use crate::keyed::saved_state::SavedState;
use crate::placement::hashing::HostId;
use crate::placement::versions::OwnershipPeriod;

mod actors;
mod handoff;

/// How long a host keeps what it has of a slot that has moved away, so that the slot's next owner can fetch it.
pub(crate) const STATE_RETENTION: Duration = Duration::from_secs(30);

/// How long a slot's new owner waits for a possible previous owner that might never respond. Used only in
/// best-effort placement, and only in two cases:
///
/// - The previous owner's node is not a known member yet.
/// - The previous owner was asked to release the slot only as a precaution.
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlacementMode {
    /// Best-effort placement, from each node's membership view.
    BestEffort,
    /// Placement from the lease store.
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
    /// Restart the actors, because the sender of a handoff has used the slot too.
    Restart,
}

/// A previous owner of a slot. Such a host may still be running actors in the slot, or may still have its custody.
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

impl PreviousOwner {
    /// Returns a previous owner that the placement does not show, so that its period of ownership is unknown.
    fn unlisted(host: &HostId, grace_until: Option<Instant>) -> Self {
        let period = OwnershipPeriod { host: host.clone(), from: u64::MAX, until: u64::MAX };
        Self { period, grace_until, is_precaution: false }
    }
}

/// Identifies one handoff of a slot.
#[derive(PartialEq, Eq)]
struct HandoffId {
    sender: HostId,
    generation: u64,
}

/// Whether this host is the last to have had the slot, so that it must hand the slot off. Applies only while the slot
/// is not open on this host.
#[derive(Debug, Default)]
enum Custody {
    #[default]
    Unknown,
    /// This host has the custody, and has not sent it.
    Held,
    /// This host has handed the slot off, and stays responsible for it until the receiver acknowledges that.
    Sent { receiver: HostId, sent_at: Instant },
    /// The receiver has acknowledged the handoff.
    Confirmed { receiver: HostId, sent_at: Instant },
}

/// The hosts that must release a slot before this host can open it.
#[derive(Debug, Default)]
enum Awaiting {
    #[default]
    PreviousOwners,
    /// All other hosts must release the slot, because its previous owner is unknown. `asked` is the sorted
    /// list of hosts asked so far. Used only in best-effort placement.
    AllHosts { asked: Vec<HostId> },
    /// No other host needs to release the slot. The host with the custody has already handed it off.
    /// Used only in best-effort placement.
    Nobody,
}

/// The state of one slot on one host.
#[derive(Default)]
pub(crate) struct SlotState {
    pub(crate) owner: Option<HostId>,
    pub(crate) phase: Phase,
    /// When the slot moved away, or when its last actor stopped after that.
    since: Option<Instant>,
    running_actors: usize,
    is_draining: bool,

    /// A counter that is incremented each time the slot starts waiting for its previous owners. Used to
    /// recognize late responses to requests from an earlier wait.
    pub(crate) wait_id: u64,
    awaiting: Awaiting,
    pub(crate) previous_owners: Vec<PreviousOwner>,
    /// The redirects that this host has followed during the current wait.
    /// A redirect is a release response that names another previous owner in `given_to`. Each redirect is
    /// followed only once, which prevents a loop when two hosts redirect to each other. Used only in
    /// best-effort placement.
    followed_redirects: Vec<HandoffId>,

    custody: Custody,
    /// A counter that increases each time a new owner opens the slot.
    generation: u64,
    /// Whether any actor has run in the slot, on this host or on the hosts that handed it off.
    is_used: bool,
    /// The keys without a kept state whose actors the slot's owner restarts, each with the time of its last request.
    pub(crate) resumable: BTreeMap<Arc<str>, Instant>,
    /// The states of `hand_over` that a host of 0.1.7 has sent, and must get back with the slot.
    pub(crate) refused_states: BTreeMap<Arc<str>, SavedState>,
    /// The last handoff that gave this host the custody. Used to detect duplicate handoffs.
    last_handoff: Option<HandoffId>,
}

/// Methods that handle changes in the slot's ownership.
impl SlotState {
    /// Takes ownership of the slot, and starts waiting for the owners of the earlier `periods`. With
    /// `waits_for_all_hosts`, the slot waits for all other hosts too.
    pub(crate) fn gain(&mut self, periods: Vec<OwnershipPeriod>, waits_for_all_hosts: bool, now: Instant) {
        // A slot that was never released has had no other owner, unless that host did not know this one.
        let is_precaution = self.has_custody();
        let grace_until = is_precaution.then_some(now + GRACE_PERIOD);

        let awaiting = if waits_for_all_hosts && !is_precaution {
            Awaiting::AllHosts { asked: Vec::new() }
        } else {
            Awaiting::PreviousOwners
        };
        self.begin_wait(awaiting);
        self.previous_owners =
            periods.into_iter().map(|period| PreviousOwner { period, grace_until, is_precaution }).collect();

        if !self.has_custody() {
            self.custody = Custody::Unknown;
        }
    }

    /// Gives up ownership of the slot. `last_version` is the last placement version in which this host owned it.
    pub(crate) fn give_up(&mut self, mode: PlacementMode, last_version: u64, now: Instant) {
        if self.phase == Phase::Open {
            self.custody = Custody::Held;
            if mode == PlacementMode::Fenced {
                self.generation = last_version;
            }
        }

        self.awaiting = Awaiting::PreviousOwners;
        self.phase = Phase::Elsewhere;
        self.since = Some(now);
        self.is_draining = self.running_actors > 0;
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

        for host in hosts {
            let grace_until = Some(now + GRACE_PERIOD);
            if is_precaution {
                self.add_possible_owner(host, grace_until);
            } else {
                self.add_previous_owner(host, grace_until);
            }
        }
    }

    fn begin_wait(&mut self, awaiting: Awaiting) {
        self.phase = Phase::Waiting;
        self.awaiting = awaiting;
        self.wait_id += 1;
        self.followed_redirects.clear();
    }

    /// Closes an open slot until its states have been recovered again. `version` is the current placement version.
    pub(crate) fn reopen(&mut self, mode: PlacementMode, version: u64) {
        match mode {
            PlacementMode::BestEffort => self.pause(),
            PlacementMode::Fenced => {
                self.custody = Custody::Held;
                self.generation = version;
                self.begin_wait(Awaiting::PreviousOwners);
            }
        }
    }

    /// Returns whether a waiting slot can be opened, because no other host can own it.
    pub(crate) fn is_ready_to_open(&self, knows_all_hosts: bool) -> bool {
        let is_handed_off = matches!(self.awaiting, Awaiting::Nobody);
        let is_released_by_all = knows_all_hosts && self.previous_owners.is_empty();
        self.phase == Phase::Waiting && !self.is_draining && (is_handed_off || is_released_by_all)
    }

    /// Returns whether the slot has no handoff in progress.
    pub(crate) fn is_settled(&self) -> bool {
        self.phase != Phase::Waiting && self.previous_owners.is_empty() && !self.is_unclaimed()
    }

    pub(crate) fn open(&mut self, mode: PlacementMode) {
        // An earlier use of the slot still counts only if this host has custody.
        self.is_used &= self.has_custody();

        self.awaiting = Awaiting::PreviousOwners;
        self.phase = Phase::Open;
        // Custody is tracked only while the slot is not open.
        self.custody = Custody::Unknown;
        if mode == PlacementMode::BestEffort {
            self.generation = self.generation.saturating_add(1);
        }
    }
}
