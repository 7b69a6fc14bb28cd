//! The state machine of a host that hands off all its slots, because its node leaves or stops hosting.
//!
//! ```text
//!                         nothing remains             the linger is over, and the
//!  request ─► HandingOff ─────────────────► Lingering ───────────────────────────► finished ────────► no leave
//!               │  ▲                          │  │     lease store awaits nothing     ▲      `cancel`
//!               │  └─── more states arrive ───┘  │                                    │
//!               └────────────────────────────────┴─ `finish`: the rest is dropped ────┘
//! ```
//!
//! [`Deadlines`] has the times. A finished leave lets the node's leave continue. If the node is still a member at the
//! `cancel` deadline, or joins again, the host takes slots again. A host that only stops hosting has no [`Deadlines`],
//! and never takes slots again.
//!
//! A *successor* is another host with an offer. The wait for one ends at the `find_successor` deadline, after
//! [`SUCCESSOR_TIMEOUT`] if there is no deadline, or earlier if [none is expected](super::last_host). The saved states
//! are then dropped. Every dropped state is counted as lost.
//!
//! # When the actors stop
//!
//! - In best-effort placement, which has no fencing, the actors are asked to stop when a peer requests their slots, and
//!   at the latest after [`ANNOUNCEMENT_TIME`].
//! - In fenced placement, they are asked to stop when the lease store no longer lists this host. While the host waits
//!   for a successor, and in any case at the `suspend` deadline, they are *suspended*: they are asked to stop, but the
//!   host keeps their slots.
//!
//! # A busy key
//!
//! An actor that is asked to stop first finishes its requests. Its slot usually [moves without it](super::busy_keys),
//! and the new owner starts no actor for its key until this one has ended. The time runs out at the `stop_actors`
//! deadline, or earlier if the actor's own stop timeout ends. In fenced placement, it also runs out a twentieth of the
//! lease before the end of the lease that the host had when the stop began.
//!
//! In both placement modes, the actor is then dropped, and the outcome of its unfinished requests is unknown. With
//! `keep_state`, a successor starts the next actor from the last saved state, and later changes are counted as
//! `unsaved`. If the actor's worker thread is blocked, that loss is counted at the `finish` deadline, and the actor is
//! dropped when the thread continues.
//!
//! If the new owner cannot learn that the actor has ended, it waits until this node is gone from its view in
//! best-effort placement, and until this host's lease has expired in fenced placement.

use std::time::{Duration, Instant};

use super::slot::STATE_RETENTION;
use crate::keyed::clock::MAX_DURATION;

#[cfg(test)]
mod tests;

/// The time allowed for peers to learn that this host is leaving. In best-effort placement, a leaving host
/// keeps its slots for this long, unless a peer requests a slot release earlier.
pub(crate) const ANNOUNCEMENT_TIME: Duration = Duration::from_millis(300);

/// How long a leaving host keeps running after it has released all its slots. The delay gives the host time
/// to send its last responses. It also helps when several hosts leave together, because a slot may then
/// change owner again.
const LINGER: Duration = Duration::from_millis(50);

/// The maximum time reserved at the end of a graceful leave for sending actor states to their new hosts.
const MAX_SENDING_TIME: Duration = Duration::from_secs(1);

/// How long `stop_hosting` waits for a successor. A fixed timeout is needed because `stop_hosting` has no deadline.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(3);

/// The deadlines of a node's leave, in chronological order.
#[derive(Clone, Copy)]
struct Deadlines {
    /// A fenced host suspends its actors, even if the lease store still lists it.
    suspend: Instant,
    /// All actors must have stopped.
    stop_actors: Instant,
    /// The wait for a successor ends.
    find_successor: Instant,
    /// The host gives up on whatever it has not handed off.
    finish: Instant,
    /// If the node is still a member, its leave counts as cancelled.
    cancel: Instant,
}

impl Deadlines {
    fn new(now: Instant, timeout: Duration) -> Self {
        let timeout = timeout.min(MAX_DURATION);
        let deadline = now + timeout;
        // The actors must stop when only `sending_time` is left. The next two deadlines divide that time.
        let sending_time = (timeout / 5).min(MAX_SENDING_TIME);
        Self {
            suspend: now + timeout / 3,
            stop_actors: deadline - sending_time,
            find_successor: deadline - sending_time * 6 / 10,
            finish: deadline - sending_time / 10,
            cancel: now + timeout.max(ANNOUNCEMENT_TIME) * 2,
        }
    }
}

/// The host's observations about itself and its peers.
#[derive(Clone, Copy, Default)]
pub(crate) struct Situation {
    pub(crate) is_member: bool,
    pub(crate) is_fenced: bool,
    pub(crate) has_successor: bool,
    /// Ends the wait for a successor early, because [none is expected](super::last_host).
    pub(crate) gives_up_at: Option<Instant>,
    /// Whether the host has actor states, or may still receive some with the slots for which it waits.
    pub(crate) may_have_states: bool,
    pub(crate) has_running_actors: bool,
    /// Whether peers may still send requests here. If the node left first, their outcome would be unknown.
    pub(crate) may_get_requests: bool,
    /// Whether peers wait for this host to confirm its release in the lease store.
    pub(crate) is_release_awaited: bool,
}

/// The things that the host still has to hand off.
#[derive(Clone, Copy)]
pub(crate) enum Remainder {
    /// Slots, actors, or resumable keys.
    Slots,
    /// Only states of `keep_state` in the node's store, on which the cluster still depends.
    Store,
    Nothing,
}

/// A decision that the host must carry out. Dropped states are counted as lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaveAction {
    SuspendActors,
    /// Drop the actors that are still running and have unsaved changes.
    DropActors,
    /// Drop the resumable keys and the changes of stragglers, which wait for a successor to fetch them.
    DropUnfetched,
    /// Drop the states of `keep_state` that no other node has.
    DropKeptStates,
}

#[derive(Clone, Copy)]
enum Stage {
    HandingOff,
    /// The host has had nothing to hand off since this time.
    Lingering(Instant),
}

pub(crate) struct Leaving {
    began: Instant,
    stage: Stage,
    /// The time by which peers are assumed to know that this host is leaving. Used only in best-effort placement.
    pub(crate) withdrawal_known_at: Instant,
    /// `None` if the node stays in the cluster, and only stops hosting.
    deadlines: Option<Deadlines>,
    /// Whether the host stops permanently once it has handed off its slots.
    pub(crate) is_permanent: bool,
    pub(crate) is_suspended: bool,
}

/// The transitions.
impl Leaving {
    /// `timeout` is the time allowed for the node's leave, or `None` if the node only stops hosting.
    pub(crate) fn new(timeout: Option<Duration>, now: Instant) -> Self {
        let announcement_time =
            timeout.map_or(ANNOUNCEMENT_TIME, |timeout| ANNOUNCEMENT_TIME.min(timeout / 3));
        Self {
            began: now,
            stage: Stage::HandingOff,
            withdrawal_known_at: now + announcement_time,
            deadlines: None,
            is_permanent: false,
            is_suspended: false,
        }
    }

    /// Adds a request to leave. With a `timeout`, the node is leaving, and the result is the time by which the actors
    /// must have stopped. Without one, the node only stops hosting.
    pub(crate) fn request(&mut self, timeout: Option<Duration>, now: Instant) -> Option<Instant> {
        let Some(timeout) = timeout else {
            self.is_permanent = true;
            return None;
        };
        Some(self.deadlines.insert(Deadlines::new(now, timeout)).stop_actors)
    }

    pub(crate) fn is_cancelled(&self, situation: &Situation, now: Instant) -> bool {
        situation.is_member && !self.is_permanent && self.has_passed(|deadlines| deadlines.cancel, now)
    }

    /// Returns what the deadlines require now. The actions that drop states are repeated, because more may arrive.
    pub(crate) fn due_actions(&mut self, situation: &Situation, now: Instant) -> Vec<LeaveAction> {
        let mut actions = Vec::new();
        let must_suspend =
            self.awaits_successor(situation, now) || self.has_passed(|deadlines| deadlines.suspend, now);
        if situation.is_fenced && must_suspend && !self.is_suspended {
            self.is_suspended = true;
            actions.push(LeaveAction::SuspendActors);
        }

        if self.has_passed(|deadlines| deadlines.finish, now) {
            actions.extend([
                LeaveAction::DropActors,
                LeaveAction::DropUnfetched,
                LeaveAction::DropKeptStates,
            ]);
        } else if self.successor_deadline(situation) <= now && !situation.has_successor {
            actions.push(LeaveAction::DropUnfetched);
            // Actors that are still stopping may need the store for their last responses.
            if !situation.has_running_actors {
                actions.push(LeaveAction::DropKeptStates);
            }
        }
        actions
    }

    /// Records what remains after the actions, and returns whether the leave is finished.
    pub(crate) fn advance(&mut self, situation: &Situation, remainder: Remainder, now: Instant) -> bool {
        let must_wait = match remainder {
            Remainder::Slots => true,
            Remainder::Store if !situation.has_successor => now < self.successor_deadline(situation),
            // `stop_hosting` has no deadline that would end the wait for the backups.
            Remainder::Store => self.has_deadline() || now < self.began + STATE_RETENTION,
            Remainder::Nothing => false,
        };
        self.stage = match self.stage {
            _ if must_wait => Stage::HandingOff,
            Stage::HandingOff => Stage::Lingering(now),
            Stage::Lingering(since) => Stage::Lingering(since),
        };

        let has_lingered = self.linger_end(situation).is_some_and(|end| end <= now);
        let is_awaited = situation.is_member && situation.is_release_awaited;
        (has_lingered && !is_awaited) || self.has_passed(|deadlines| deadlines.finish, now)
    }

    /// Returns the next time at which the leave must advance, even if nothing else happens.
    pub(crate) fn next_deadline(&self, situation: &Situation, now: Instant) -> Option<Instant> {
        let candidates = [
            self.deadlines.map(|deadlines| deadlines.suspend),
            self.deadlines.map(|deadlines| deadlines.finish),
            Some(self.successor_deadline(situation)),
            self.linger_end(situation),
        ];
        candidates.into_iter().flatten().filter(|deadline| now < *deadline).min()
    }

    fn has_passed(&self, deadline: fn(Deadlines) -> Instant, now: Instant) -> bool {
        self.deadlines.is_some_and(|deadlines| deadline(deadlines) <= now)
    }

    fn successor_deadline(&self, situation: &Situation) -> Instant {
        let deadline =
            self.deadlines.map_or(self.began + SUCCESSOR_TIMEOUT, |deadlines| deadlines.find_successor);
        situation.gives_up_at.map_or(deadline, |gives_up_at| deadline.min(gives_up_at))
    }

    fn linger_end(&self, situation: &Situation) -> Option<Instant> {
        let Stage::Lingering(since) = self.stage else { return None };
        // Peers keep sending requests until they have learned of the leave.
        let linger =
            if situation.may_get_requests && self.has_deadline() { ANNOUNCEMENT_TIME } else { LINGER };
        Some(since + linger)
    }
}

/// The effects of the leave on the host's other work.
impl Leaving {
    /// Returns the time by which the actors must have stopped if a leave begins now.
    pub(crate) fn stop_deadline(timeout: Duration, now: Instant) -> Instant {
        Deadlines::new(now, timeout).stop_actors
    }

    /// Returns whether the host must wait for a successor to take over its actor states.
    ///
    /// A new host requests states only from hosts that the lease store listed within the last lease period. A fenced
    /// host therefore stays listed while it waits.
    pub(crate) fn awaits_successor(&self, situation: &Situation, now: Instant) -> bool {
        now < self.successor_deadline(situation) && !situation.has_successor && situation.may_have_states
    }

    pub(crate) fn has_deadline(&self) -> bool {
        self.deadlines.is_some()
    }

    /// Returns the time by which a fenced host must know which of its successors respond. That is half-way to the
    /// `suspend` deadline, which leaves the other half for the write to the lease store.
    pub(crate) fn ping_deadline(&self) -> Option<Instant> {
        let time_to_suspend = self.deadlines?.suspend.saturating_duration_since(self.began);
        Some(self.began + time_to_suspend / 2)
    }

    /// Returns whether a fenced host may confirm its release, because it has had nothing to hand off for [`LINGER`].
    pub(crate) fn has_stayed_drained(&self, now: Instant) -> bool {
        matches!(self.stage, Stage::Lingering(since) if since + LINGER <= now)
    }
}
